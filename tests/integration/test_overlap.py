"""With each kind of parallelism, the synchronous sum begins during the passes, and that changes no bit."""

import json

import pytest

from monarch_titan.control.events import ReplicaState
from tests.support.runs.harness import PEER_WAITS, TrainingRun
from tests.support.titan import by_release

pytestmark = pytest.mark.integration

MODULE = "tests.support.in_trainers.overlapped"
STEPS = 3
"""The first step of a pipeline has an extra pass, so only the third knows its number of passes."""
COMMON = (
    f"torchtitan.module={MODULE}",
    f"training.steps={STEPS}",
    "training.disable_cuda_graphs=true",
    "debug.seed=0",
    "checkpoint.enable=false",
    "fault_tolerance.semi_sync_method=none",
    "monarch.num_replicas=2",
    "monarch.recovery.max_failures=1",
    PEER_WAITS,
)
CASES = {
    "fsdp,tied,accumulation": [
        "torchtitan.config=tied",
        "monarch.procs_per_host=2",
        "monarch.global_batch=fixed",
        "training.global_batch_size=4",
        *by_release([], ["parallelism.fsdp_defer_gradient_reduction=true"]),
    ],
    "pipeline": [
        "monarch.procs_per_host=2",
        "parallelism.pipeline_parallel_degree=2",
        "parallelism.pipeline_parallel_schedule=Interleaved1F1B",
        "training.local_batch_size=4",
    ],
}


def train(tmp_path, case, callback):
    """Return each rank's notes on its sums, and (replica, rank) -> the hash of its last weights."""
    folder = tmp_path / callback
    folder.mkdir()
    with TrainingRun(folder, *COMMON, *CASES[case], f"monarch.callbacks=[{MODULE}.{callback}]") as run:
        assert run.finish(240) == 0, run.terminal()
    states = [each for each in run.events(ReplicaState) if each.step == STEPS]
    notes = [json.loads(file.read_text("utf-8")) for file in folder.glob("buckets_*")]
    assert len(notes) == len(states) >= 2
    return notes, {(each.replica, each.rank): each.global_parameters for each in states}


@pytest.mark.parametrize("case", CASES)
def test_buckets_leave_during_the_backward_pass_and_give_the_same_weights(tmp_path, case):
    notes, weights = train(tmp_path, case, "BucketNotes")
    for sums in notes:
        assert len(sums) == STEPS, "no sum is repeated"
        assert sums[-1]["sent"] > 0
        assert sums[-1]["left"] == 1, "only the empty last bucket follows the passes"
        assert sums[-1]["early"] != 0, "buckets leave before the backward pass of the rank's first layer, if it has one"
    assert all(weights[0, rank] == weights[1, rank] for _, rank in weights)
    notes, expected = train(tmp_path, case, "WithoutOverlap")
    assert not any(each["sent"] for sums in notes for each in sums)
    assert weights == expected
