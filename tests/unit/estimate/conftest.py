"""Setup for the tests of the estimates."""

import pytest

from monarch_titan.config.writer import to_toml
from monarch_titan.estimate import plan

_measured = {}


@pytest.fixture(autouse=True)
def _jobs_are_measured_once(monkeypatch):
    """Sharding a model takes seconds, and most tests plan the same two recipes."""
    measure = plan.measure

    def measured(config):
        if (options := to_toml(config)) not in _measured:
            _measured[options] = measure(config)
        return _measured[options]

    monkeypatch.setattr(plan, "measure", measured)


@pytest.fixture(autouse=True)
def _no_other_layouts(request, monkeypatch):
    """Spare ``plan`` the sharding for three more layouts, unless the test has the fixture ``other_layouts``."""
    if "other_layouts" not in request.fixturenames:
        monkeypatch.setattr(plan, "alternatives", lambda _config, job: [job])


@pytest.fixture
def other_layouts():
    """``plan`` prints its table of layouts."""
