"""The tests of published models, on TorchTitan 0.4."""

from tests.unit.test_published_models import *  # noqa: F403
from tests.unit.test_published_settings import *  # noqa: F403
