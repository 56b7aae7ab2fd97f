"""Replicas on clusters of SkyPilot, as far as something in its place goes."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from monarch_titan.control.events import HostsLent
from tests.support import ROOT
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

STAND_INS = ROOT / "tests/support/clusters/stand_ins"


def test_replicas_train_on_clusters_of_their_own(tmp_path: Path) -> None:
    options = (
        "monarch.scheduler=skypilot",
        "monarch.num_replicas=2",
        "monarch.controller_address=127.0.0.1",
        "training.steps=20",
    )
    with TrainingRun(tmp_path, *options, environment={"PYTHONPATH": f"{STAND_INS}:{ROOT}"}) as run:
        assert run.finish() == 0, run.terminal()
        assert run.left_over() == []
    clusters = " ".join(sorted(event.number for event in run.events(HostsLent)))
    assert re.fullmatch(r"mt-run-replica0-\w{6} mt-run-replica1-\w{6}", clusters), "other runs must not share them"
    assert run.verdict().sound
