"""Setup for the tests that need a CUDA build of torch. An environment with another build collects none of them."""

from __future__ import annotations

import pytest

from tests.simulators.cuda import is_possible

if not is_possible():
    collect_ignore_glob = ["test_*.py"]


@pytest.fixture(scope="session")
def gpus():
    """The variables with which a process has 6 GPUs. Commands start as forks of a process that has them."""
    from tests.simulators.cuda.build import environment
    from tests.support.runs import warm

    found = environment(6)
    with warm.another(found):
        yield found
