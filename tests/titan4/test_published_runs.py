"""The runs of published models, on TorchTitan 0.4."""

import pytest

from tests.integration.test_published_run import *  # noqa: F403

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("warm_process")]
