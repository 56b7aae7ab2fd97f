"""A replica heals whatever keeps the replicas equal, and reads on where the others know that it was."""

from __future__ import annotations

from pathlib import Path

import pytest

from monarch_titan.control.events import OuterStep, Quorum, ReplicaFailed
from tests.support.in_trainers.cues import back_by
from tests.support.runs.harness import NO_COPIES, TrainingRun, kill

pytestmark = pytest.mark.integration

VICTIM = 1
# Sleeping steps leave the processor to the victim.
SLEEPING = ("training.steps=25", "fault_tolerance.sync_steps=5", "dataloader.batch_seconds=0.15")


def kill_at(*steps: int) -> str:
    """The option that makes the run itself kill the victim."""
    return f"monarch.faults.schedule={[f'SIGKILL replica {VICTIM} rank 0 at step {step}' for step in steps]}"


@pytest.mark.parametrize(("method", "workers"), [("none", 0), ("local_sgd", 2)])
def test_other_methods_heal_too(tmp_path: Path, method: str, workers: int) -> None:
    options = (f"fault_tolerance.semi_sync_method={method}", f"dataloader.num_workers={workers}")
    with TrainingRun(tmp_path, *SLEEPING, *options, kill_at(7), *back_by(17)) as run:
        run.assert_ended_well(survivors=(0, 2))
        assert len(run.events(ReplicaFailed)) == 1


def test_fragments_heal_too(tmp_path: Path) -> None:
    windows = ("training.steps=37", "fault_tolerance.sync_steps=6", "fault_tolerance.num_fragments=2")
    fault = (kill_at(9), *back_by(25), NO_COPIES)
    with TrainingRun(tmp_path, *SLEEPING, *windows, "fault_tolerance.fragment_sync_delay=2", *fault) as run:
        run.assert_ended_well(survivors=(0, 2), delay=2)
        assert run.committed()[0] == list(range(1, 15)), "the last two are for the one step that remains"
        assert len(set(run.last_models())) == 1
        silent = [event for event in run.events(OuterStep) if event.replica == VICTIM and not event.contributed]
        assert len(silent) == 1, "only the outer step in which it heals gets nothing from it"


def test_healed_replica_reads_on_after_the_last_committed_sample(tmp_path: Path) -> None:
    """It dies once in a window and once after the last outer step, when it can only heal from peers that wait."""
    with TrainingRun(tmp_path, *SLEEPING, kill_at(7), *back_by(27), NO_COPIES, "training.steps=37") as run:
        run.wait_for(OuterStep, lambda event: event.replica == VICTIM and event.outer_step == 8 and event.committed)
        kill(run.started(VICTIM).pids[0])
        run.assert_ended_well(survivors=(0, 2))
        assert len(run.events(ReplicaFailed)) == 2
        assert {steps[-1] for steps in run.committed().values()} == {8}
        assert len([event for event in run.events(Quorum) if event.replica == VICTIM and event.healing]) == 2
        assert len(models := run.last_models()) == 3 and len(set(models)) == 1
    first, second = run.samples(VICTIM)  # in its third life nothing is left to train
    assert second[0] == first[5], "the first sample after the committed window comes again"
    assert not set(second) & set(first[:5]), "committed samples were read twice"
