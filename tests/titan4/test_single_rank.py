"""One CPU rank without FSDP, on TorchTitan 0.4."""

from tests.integration.test_single_rank import *  # noqa: F403
