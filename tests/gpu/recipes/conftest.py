"""Setup for the tests on MI325X, which need what those of ``tests/gpu/nccl`` need."""

import pytest

from tests.simulators import instinct
from tests.simulators.cuda import is_possible
from tests.support.runs import warm

if not is_possible():
    collect_ignore_glob = ["test_*.py"]


@pytest.fixture(scope="session")
def mi325x():
    """The variables with which a process has 4 of them. Commands start as forks of a process that has them."""
    variables = instinct.environment(4)
    with warm.another(variables):
        yield variables
