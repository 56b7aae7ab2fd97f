"""Muon on TorchTitan 0.4."""

from tests.integration.test_muon import *  # noqa: F403
from tests.unit.test_muon import *  # noqa: F403
