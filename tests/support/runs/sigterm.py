"""Options and checks for the tests that send SIGTERM to many processes at once."""

from __future__ import annotations

import contextlib
import os
import signal

from monarch_titan.checkpoints.folder.resume_choice import checkpoint_steps
from monarch_titan.control.events import OuterStep
from tests.support.runs.harness import TrainingRun

ENDLESS = (
    *("monarch.num_replicas=2", "training.steps=100000", "dataloader.batch_seconds=0.3"),
    *("fault_tolerance.sync_steps=10000", "checkpoint.interval=10000", "monarch.recovery.hang_timeout_seconds=180"),
)
"""Two replicas that neither take an outer step nor save unless they are asked to."""


def terminate(*pids: int, number: int = signal.SIGTERM) -> None:
    """Send a signal to those of the processes that still exist."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def saved_steps(run: TrainingRun) -> list[int]:
    """Return the newest step that each of two replicas has saved, or 0."""
    folders = [run.folder / f"replica_{replica}" / "checkpoint" for replica in range(2)]
    return [max(checkpoint_steps([folder]), default=0) for folder in folders]


def assert_read_once(run: TrainingRun) -> None:
    """Check that each start of a run has continued with the next sample, and that all samples were committed."""
    assert run.verdict().healthy
    for shard in range(2):
        read = [sample for life in run.samples(shard) for sample in life]
        assert len(set(read)) == len(read) == run.events(OuterStep)[-1].seen_batches[shard]
