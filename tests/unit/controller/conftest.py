"""What all tests of the controller share."""

from __future__ import annotations

import gc

import pytest

from monarch_titan.controller import end_barrier, lighthouse_restart
from monarch_titan.runtime import tasks


@pytest.fixture(scope="module", autouse=True)
def _frozen():
    """Every test collects garbage. Exclude older objects, garbage or not: one pass over them takes half a second."""
    gc.freeze()


@pytest.fixture(autouse=True)
def _at_once(monkeypatch):
    """Nothing in these tests happens by time alone: changes are looked at one by one."""
    monkeypatch.setattr(tasks, "COALESCE_SECONDS", 0.0)
    monkeypatch.setattr(lighthouse_restart, "LAST_ANSWER_SECONDS", 0.0)


@pytest.fixture
def impatient(monkeypatch):
    """Waits that are there for a slow world are short."""
    monkeypatch.setattr(end_barrier, "ATTEND_AGAIN_SECONDS", 0.01)
    monkeypatch.setattr(tasks, "TELL_SECONDS", 0.01)
