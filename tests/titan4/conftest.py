"""Setup for the tests that need TorchTitan 0.4. An environment with 0.3 collects none of them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from monarch_titan import titan
from tests.integration import warm

if titan.version() == "v4":
    titan.install_cpu_device()  # before a test imports TorchTitan
else:
    collect_ignore_glob = ["test_*.py"]


@pytest.fixture(scope="session")
def warm_process() -> Iterator[None]:
    """Start commands as forks of a process that has imported TorchTitan."""
    warm.start()
    yield
    warm.stop()
