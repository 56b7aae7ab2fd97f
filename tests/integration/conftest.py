"""Commands start warm in all tests of this folder, but for those that are about how a run starts or ends."""

from __future__ import annotations

from collections.abc import Generator

import pytest

from monarch_titan.titan.compat import install_cpu_device
from tests.simulators.accelerator.__main__ import environment
from tests.support.runs import warm

install_cpu_device()  # before a test imports TorchTitan


@pytest.fixture(scope="session", autouse=True)
def _warm(warm_process) -> None:
    """Start the warm process, which takes 10 s, once."""


@pytest.fixture(scope="module")
def device() -> Generator[dict[str, str]]:
    """The environment variables with which torch finds the simulated accelerator."""
    found = environment(6)
    with warm.another(found):
        yield found
