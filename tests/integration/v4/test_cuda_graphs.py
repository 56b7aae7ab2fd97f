"""What CUDA graphs need from DiLoCo, as far as a CPU shows it. ``make test-gpu`` captures them."""

import pytest

from monarch_titan.control.events import ReplicaFailed, SourceUsed
from tests.support.runs.harness import NO_COPIES, PEER_WAITS, TrainingRun


@pytest.mark.parametrize(
    ("options", "source"),
    [
        (["monarch.recovery.copy_interval=1", "fault_tolerance.outer_state=host"], "own copy"),
        ([NO_COPIES, "monarch.recovery.heal_within_window=false", "fault_tolerance.num_fragments=2"], "outer step"),
    ],
    ids=["own copy", "outer step"],
)
def test_passes_keep_their_addresses_and_need_none_of_our_code(tmp_path, options, source):
    """With experts, whose routers have buffers that outer steps average."""
    options = ("training.steps=12", "training.seq_len=32", "fault_tolerance.sync_steps=4", PEER_WAITS, *options)
    options += ("monarch.callbacks=[tests.support.in_trainers.as_if_captured.AsIfCaptured]",)
    options += ("monarch.faults.schedule=['SIGKILL replica 1 at step 5']", "monarch.recovery.max_failures=2")
    options += ("monarch.procs_per_host=1", "training.local_batch_size=1")
    with TrainingRun(tmp_path, *options, config="deepseek_v3_debug") as run:
        assert run.finish() == 0, run.terminal()
    assert [event.cause for event in run.events(ReplicaFailed)] == ["killed by SIGKILL"]
    assert [event.source for event in run.events(SourceUsed)] == [source]
