"""A whole run that is killed and started again: it ends as if nothing had happened, bit for bit."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from monarch_titan.control.events import (
    OuterStep,
    ReplicaState,
    Resumed,
    Step,
)
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration


# Outer steps at 5, 10, 15 ...; checkpoints at 10 and 20, and the model at the end.
CHECKPOINTED = (
    "monarch.num_replicas=2",
    "training.steps=25",
    "fault_tolerance.sync_steps=5",
    "checkpoint.interval=10",
    "checkpoint.keep_latest_k=2",
)
# What is lost in an exchange is part of the state, too, and what was drawn while it travelled has not been seen.
DELAYED_FLOAT8 = (
    *CHECKPOINTED,
    "monarch.procs_per_host=2",
    "float8_comm.between_replicas=true",
    "float8_comm.min_numel=0",
    "fault_tolerance.fragment_sync_delay=2",
    "fault_tolerance.fragment_update_alpha=0.25",
)


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> TrainingRun:
    """A run of two replicas of two ranks that has saved at steps 10 and 20, and was killed after step 20."""
    with TrainingRun(tmp_path_factory.mktemp("killed"), *DELAYED_FLOAT8, "dataloader.batch_seconds=0.1") as run:
        run.wait_until(lambda: len(list(run.folder.glob("replica_*/checkpoint/step-20/seal-*.json"))) == 4)
    assert run.left_over() == []
    return run


@pytest.fixture
def again(killed: TrainingRun, tmp_path: Path) -> Callable[..., TrainingRun]:
    """Starts a copy of it again, with further options."""
    shutil.copytree(killed.output.parent, tmp_path, dirs_exist_ok=True)
    (tmp_path / "run" / "events.jsonl").unlink()
    return lambda *options: TrainingRun(tmp_path, *DELAYED_FLOAT8, *options)


def test_run_killed_as_a_whole_ends_as_if_it_had_not_been(
    tmp_path_factory: pytest.TempPathFactory, again: Callable[..., TrainingRun]
) -> None:
    with TrainingRun(tmp_path_factory.mktemp("uninterrupted"), *DELAYED_FLOAT8) as run:
        assert run.finish() == 0, run.terminal()
        assert _folders(run, 0) == _folders(run, 1) == ["step-20", "step-25"]
        told = _told(run)
    with again() as run:
        assert run.finish() == 0, run.terminal()
        (resumed,) = run.events(Resumed)
        assert (resumed.step, resumed.outer_step, resumed.replicas) == (20, 4, [0, 1])
        assert _told(run) == {key: value for key, value in told.items() if key[0] > 20}
        assert run.left_over() == []


def _told(run: TrainingRun) -> dict[tuple[int, ...], object]:
    """Losses, states and places in the data, by step, replica and rank."""
    losses = {(event.step, event.replica): event.loss for event in run.events(Step)}
    states = {
        (event.step, event.replica, event.rank): (
            *(event.outer_step, event.global_parameters, event.outer_optimizer, event.optimizer, event.lr),
        )
        for event in run.events(ReplicaState)
    }
    places = {
        (event.step, event.replica, -1): (event.first_batch, event.seen_batches) for event in run.events(OuterStep)
    }
    assert losses and states and places
    return losses | states | places


def _folders(run: TrainingRun, replica: int) -> list[str]:
    return sorted(path.name for path in (run.folder / f"replica_{replica}" / "checkpoint").iterdir())


@pytest.mark.ci
def test_killed_run_continues_bit_for_bit(tmp_path):
    options = (
        *("monarch.num_replicas=2", "fault_tolerance.sync_steps=5"),
        *("monarch.procs_per_host=2", "training.steps=20", "checkpoint.interval=10", "checkpoint.async_mode=async"),
        *(f"float8_comm.{path}=true" for path in ("between_replicas", "all_gather", "reduce_scatter")),
        *("float8_comm.min_numel=0", "fault_tolerance.fragment_sync_delay=2"),
        "fault_tolerance.fragment_update_alpha=0.5",
    )

    def second_half():
        with TrainingRun(tmp_path, *options) as run:
            assert run.finish() == 0, run.terminal()
        losses = {(e.replica, e.step, e.loss) for e in run.events(Step) if e.step > 10}
        states = {
            (e.global_parameters, e.outer_optimizer, e.optimizer) for e in run.events(ReplicaState) if e.step > 10
        }
        assert (len(losses), len(states)) == (20, 8)
        return run, (losses, states, run.last_models())

    run, uninterrupted = second_half()
    assert set(run.events(Step)[-1].float8) == {"all_gather", "reduce_scatter"}
    (run.folder / "events.jsonl").unlink()
    for last in run.folder.glob("replica_*/*/step-20"):  # leaves the files of a run that was killed before its end
        shutil.rmtree(last)
    run, resumed = second_half()
    assert [event.step for event in run.events(Resumed)] == [10]
    assert resumed == uninterrupted
