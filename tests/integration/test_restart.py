"""A whole run that is killed and started again: it ends as if nothing had happened, bit for bit."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from monarch_titan.checkpoints.folder.resume_choice import newest
from monarch_titan.control.events import (
    OuterStep,
    ReplicaFailed,
    ReplicaStarted,
    ReplicaState,
    Resumed,
    Step,
)
from monarch_titan.rank.data_position import patience
from tests.support.in_trainers.cues import cues
from tests.support.runs.harness import NO_COPIES, PEER_WAITS, TrainingRun, kill

pytestmark = pytest.mark.integration

AWAY = patience(5)
"""Outer steps, every 5 steps, after which others read the shard of a replica."""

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


def test_damaged_checkpoint_is_passed_over_and_whoever_has_none_heals(again: Callable[..., TrainingRun]) -> None:
    run = again()
    shutil.rmtree(run.folder / "replica_1" / "checkpoint")
    _flip_a_byte(run.folder / "replica_0" / "checkpoint" / "step-20" / "__1_0.distcp")
    with run:
        run.assert_ended_well(survivors=(0,), delay=2)
        _, resumed = run.events(Resumed)  # the ranks have ruled out the first choice
        assert (resumed.step, resumed.replicas) == (10, [0])
        assert "replica_0/checkpoint/step-20: __1_0.distcp has changed since it was written" in resumed.ignored


def test_checkpoint_goes_on_with_other_replicas_and_ranks(
    killed: TrainingRun, again: Callable[..., TrainingRun]
) -> None:
    with again("monarch.num_replicas=3", "monarch.procs_per_host=1", "training.steps=35") as run:
        assert run.finish() == 0 and run.left_over() == [], run.terminal()
        assert {event.replica for event in run.events(Step) if event.step == 21} == {0, 1, 2}
        (resumed,) = run.events(Resumed)
        assert (resumed.step, resumed.replicas) == (20, [0, 1, 2]), "the added replica loads the checkpoint of a peer"
        assert any("now is among 3 x 1 ranks; reading resumes where it was" in note for note in resumed.notes)
        first = {event.replica: event.loss for event in killed.events(Step) if event.step == 1}
        losses = {event.replica: event.loss for event in run.events(Step) if event.step == 21}
        assert max(losses[0], losses[1]) < min(first.values()) - 0.3, "it has forgotten what it had learned"


def test_fewer_replicas_go_on_in_all_of_the_data(killed: TrainingRun, again: Callable[..., TrainingRun]) -> None:
    steps = 20 + 5 * (AWAY + 3)
    with again("monarch.num_replicas=1", f"training.steps={steps}") as run:
        assert run.finish() == 0, run.terminal()
        assert run.events(Resumed)[0].step == 20
        assert run.left_over() == []
    before, after = run.samples(2)  # of rank 0 of replica 1, which is not there any more
    assert after[0] == before[_seen(killed, 20)[1]], "the first sample that the checkpoint has not seen"
    assert len(after) == len(set(after)) >= 10
    shards = [event.shard for event in run.events(OuterStep)]
    assert shards[:AWAY] == [0] * AWAY and 1 in shards[AWAY:]


def test_replica_that_dies_right_after_a_restart_reads_nothing_twice(
    killed: TrainingRun, again: Callable[..., TrainingRun]
) -> None:
    with again("training.steps=40", "dataloader.batch_seconds=0.1", PEER_WAITS) as run:
        kill(*run.wait_for(ReplicaStarted, lambda event: event.replica == 1).pids.values())
        run.wait_until(lambda: "step-10" not in _folders(run, 1))
        kill(*run.started(1).pids.values())
        run.assert_ended_well(survivors=(0,), delay=2)
        assert run.events(Resumed)[0].step == 20
        assert len(run.events(ReplicaFailed)) == 2
    before, *lives = run.samples(2)
    after, seen = {sample for life in lives for sample in life}, _seen(killed, 20)[1]
    assert before[seen] in after, "the first sample after the checkpoint comes again"
    assert not set(before[:seen]) & after, "samples that the checkpoint has seen were read twice"


def test_run_killed_while_saving_resumes_from_what_was_whole(tmp_path: Path) -> None:
    with TrainingRun(tmp_path, *CHECKPOINTED, "checkpoint.async_mode=async") as run:
        run.wait_until((run.folder / "replica_0" / "checkpoint" / "step-20").exists)
    assert run.left_over() == []
    found = newest([run.folder / f"replica_{replica}" / "checkpoint" for replica in (0, 1)])
    with TrainingRun(tmp_path, *CHECKPOINTED) as run:
        assert run.finish() == 0, run.terminal()
        (resumed,) = run.events(Resumed)
        assert resumed.step == found.step >= 10
        assert run.left_over() == []


def test_only_replica_goes_on_from_its_newest_checkpoint(tmp_path: Path) -> None:
    dies = cues((0, 0, "step", 16, "die"))
    with TrainingRun(tmp_path, *CHECKPOINTED, "monarch.num_replicas=1", NO_COPIES, *dies) as run:
        assert run.finish() == 0, run.terminal()
        steps = [event.step for event in run.events(OuterStep)]
        back = next(index for index in range(1, len(steps)) if steps[index] <= steps[index - 1])
        assert steps[back] == 15, "from step 10"
        assert steps[-1] == 25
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


def _seen(run: TrainingRun, step: int) -> list[int]:
    """Shard -> batches that the parameters had seen after this step."""
    return next(event.seen_batches for event in run.events(OuterStep) if event.step == step)


def _folders(run: TrainingRun, replica: int) -> list[str]:
    return sorted(path.name for path in (run.folder / f"replica_{replica}" / "checkpoint").iterdir())


def _flip_a_byte(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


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
