"""Commands start warm in all tests of this folder, but for those that are about how a run starts or ends."""

from __future__ import annotations

import pytest

from monarch_titan.titan.compat import install_cpu_device

install_cpu_device()  # before a test imports TorchTitan


@pytest.fixture(scope="session", autouse=True)
def _warm(warm_process) -> None:
    """Start the warm process, which takes 10 s, once."""
