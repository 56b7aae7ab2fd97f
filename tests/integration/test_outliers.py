"""Wrong but finite numbers in real runs: on one rank of a replica, and in text that spoils one replica or all."""

import re

import pytest

from monarch_titan.control.events import (
    OutlierFound,
    Step,
)
from tests.support.in_trainers.damage import damage
from tests.support.runs.harness import TrainingRun
from tests.support.runs.outliers import assert_left_out

pytestmark = pytest.mark.integration

TWO = ("monarch.num_replicas=2", "fault_tolerance.sync_steps=5", "training.steps=20")


def test_outlier_on_one_rank_is_left_out_and_heals(tmp_path):
    options = "monarch.procs_per_host=2", "parallelism.tensor_parallel_degree=2", "monarch.recovery.commit_retries=0"
    with TrainingRun(tmp_path, *TWO, *options, *damage(steps=[7])) as run:
        assert_left_out(run, 10)
        run.assert_healed_like_peers()
        losses = sorted(each.loss for each in run.events(Step) if each.replica == 1 and 5 < each.step <= 10)
        assert run.events(OutlierFound)[0].values["loss"] == pytest.approx(sum(losses[-2:]) / 2, rel=1e-4)
        assert re.search(r"replica 1 .*is an outlier at step 10: loss \S+ \(limit", run.terminal())
