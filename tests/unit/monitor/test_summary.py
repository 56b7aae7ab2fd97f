"""A stream of events folds into the state of the run that a user asks about."""

import dataclasses
import math
from collections.abc import Iterator

import pytest

from monarch_titan.control.events import (
    DataWarning,
    Event,
    FaultInjected,
    LighthouseFailed,
    LighthouseStarted,
    OuterStep,
    Quorum,
    ReplicaBehind,
    ReplicaFinished,
    ReplicaLeft,
    ReplicaLost,
    ReplicaRejoined,
    ReplicaSlow,
    ReplicaStarted,
    Resumed,
    RunFinished,
    Scaled,
    SpareFailed,
    SpareReady,
    SpareStarted,
    Step,
    StepPadded,
    Validation,
    WriteFailed,
    to_json,
)
from monarch_titan.monitor.replica_summary import ReplicaStatus
from monarch_titan.monitor.summary import RunSummary
from tests.support import faulty_run
from tests.support.made_events import START, STARTED, failed, fold, outer


def step(at: float, replica: int, number: int, loss: float = 5.0, seconds: float = 0.5) -> Step:
    return Step(time=START + at, replica=replica, step=number, loss=loss, tokens=1000, seconds=seconds)


def quorum(at: float, replica: int, participants: int = 3, healing: bool = False) -> Quorum:
    return Quorum(
        time=START + at, replica=replica, quorum_id=1, participants=participants, healing=healing, seconds=0.1
    )


def started(at: float, replica: int, attempt: int = 0) -> ReplicaStarted:
    return ReplicaStarted(time=START + at, replica=replica, attempt=attempt, pids={0: 1, 1: 2}, actor_pid=9)


def fault(at: float, replica: int = 1) -> FaultInjected:
    return FaultInjected(time=START + at, replica=replica, rank=1, step=30, pid=2, signal="SIGKILL")


def run_with_a_fault() -> Iterator[Event]:
    """Three replicas for 60 steps; replica 1 is killed at step 30 and back with the outer step at 40."""
    yield STARTED
    for replica in range(3):
        yield started(2, replica)
    for number in range(1, 61):
        at = 2 + number / 2
        for replica in range(3):
            if replica != 1 or not 30 < number <= 40:
                yield step(at, replica, number)
        if number == 30:
            yield fault(17.1)
            yield failed(17.4)
            yield started(19, 1, attempt=1)
            yield step(20, 1, 1)
            yield quorum(21, 1, healing=True)
        if number % 20 == 0:
            for replica in range(3):
                yield quorum(at, replica)
                yield outer(at + 1, replica, number // 20)
    for replica in range(3):
        yield ReplicaFinished(time=START + 34, replica=replica, step=60, outer_step=3)
    yield RunFinished(time=START + 35, status="succeeded", seconds=35.0)


def test_a_run_with_a_fault_is_told_in_figures():
    summary = fold(*run_with_a_fault())
    assert (summary.status, summary.elapsed, summary.step, summary.steps) == ("succeeded", 35.0, 60, 60)
    assert (summary.outer_steps, summary.participants) == (3, 3)
    assert [replica.attempts for replica in summary.replicas.values()] == [1, 2, 1]
    assert [replica.outer_steps for replica in summary.replicas.values()] == [3, 3, 3]
    assert all(replica.state is ReplicaStatus.FINISHED for replica in summary.replicas.values())
    assert summary.tokens_per_second == pytest.approx((3 * 60 - 10 + 1) * 1000 / 35)


def test_recovery_counts_from_the_fault_to_the_next_committed_outer_step():
    (failure,) = fold(*run_with_a_fault()).failures
    assert (failure.event.replica, failure.cause, failure.injected) == (1, "killed by SIGKILL", True)
    assert failure.recovery_seconds == pytest.approx(23.0 - 17.1)


def test_recovery_counts_from_the_failure_when_no_fault_was_injected():
    events = [event for event in run_with_a_fault() if not isinstance(event, FaultInjected)]
    (failure,) = fold(*events).failures
    assert failure.recovery_seconds == pytest.approx(23.0 - 17.4)


@pytest.mark.parametrize("other", [fault(17.1, replica=2), fault(-60.0)], ids=["another replica", "long before"])
def test_recovery_is_not_counted_from_a_fault_that_did_not_cause_it(other):
    summary = fold(STARTED, other, started(2, 1), failed(17.4), started(19, 1, attempt=1), outer(23, 1, 2))
    assert summary.failures[0].recovery_seconds == pytest.approx(23.0 - 17.4)


def test_a_replica_that_fails_again_before_it_is_back_recovers_from_both_at_once():
    summary = fold(STARTED, failed(10), started(12, 1, 1), failed(13, attempt=1), started(15, 1, 2), outer(20, 1, 2))
    assert [failure.recovery_seconds for failure in summary.failures] == [10.0, 7.0]


def test_an_outer_step_that_does_not_commit_is_no_recovery():
    summary = fold(STARTED, failed(10), started(12, 1, 1), outer(20, 1, 2, error="peer left"))
    assert summary.failures[0].recovery_seconds is None
    assert summary.replicas[1].outer_failures == 1
    assert "replica 1 did not commit outer step 2 at step 40: peer left" in [note.text for note in summary.notes]


def test_an_outer_step_reported_late_by_the_dead_attempt_is_no_recovery():
    summary = fold(STARTED, failed(10), outer(10.1, 1, 1))
    assert summary.failures[0].recovery_seconds is None
    assert summary.replicas[1].state is ReplicaStatus.RESPAWNING


def test_states_of_a_replica_follow_its_events():
    summary, states = RunSummary(), []
    for event in run_with_a_fault():
        summary(event)
        state = summary.replicas[1].state
        if not states or states[-1] is not state:
            states.append(state)
    healing = [ReplicaStatus.RESPAWNING, ReplicaStatus.STARTING, ReplicaStatus.HEALING]
    assert states == [
        ReplicaStatus.STARTING,
        ReplicaStatus.TRAINING,
        *healing,
        ReplicaStatus.TRAINING,
        ReplicaStatus.WAITING,
        ReplicaStatus.FINISHED,
    ]


def test_a_replica_that_has_healed_shows_no_loss_of_another_step():
    healed = dataclasses.replace(outer(9, 1, 1), contributed=False)
    events = [
        STARTED,
        started(1, 1),
        step(2, 1, 7),
        failed(3),
        started(4, 1, 1),
        ReplicaBehind(time=START + 5, replica=1),
    ]
    assert fold(*events).replicas[1].state is ReplicaStatus.BEHIND
    assert fold(*events, healed).replicas[1].loss is None
    assert fold(*events, healed, step(10, 1, 21, loss=2.0)).replicas[1].loss == 2.0


def test_replica_is_back_when_it_rejoins_within_a_window():
    back = ReplicaRejoined(time=START + 5, replica=1, outer_step=0, step=9, source=0)
    replica = fold(STARTED, started(1, 1), failed(3), started(4, 1, 1), back).replicas[1]
    assert (replica.state, replica.step, replica.failures[0].recovery_seconds) == (ReplicaStatus.TRAINING, 9, 2)


def test_a_run_that_went_on_counts_its_own_outer_steps():
    resumed = Resumed(time=START, step=40, outer_step=2, replicas=[0, 1, 2], ignored=[])
    summary = fold(STARTED, resumed, outer(5, 0, 3))
    assert (summary.outer_steps, summary.replicas[0].outer_steps) == (1, 1)
    assert str(summary) == "running after 5.0 s: step 60 of 60"


def test_a_finished_replica_that_attends_a_quorum_still_waits_for_its_peers():
    finished = ReplicaFinished(time=START + 30, replica=0, step=60, outer_step=3)
    assert fold(STARTED, finished, quorum(31, 0), outer(32, 0, 3)).replicas[0].state is ReplicaStatus.WAITING


def test_replica_that_fails_in_the_last_validation_is_back_when_it_finishes():
    validated = [Validation(time=START + 30, replica=replica, step=60, loss=3.0) for replica in (0, 2)]
    finished = [ReplicaFinished(time=START + 40, replica=replica, step=60, outer_step=3) for replica in range(3)]
    steps = [step(29, replica, 60) for replica in range(3)]
    summary = fold(STARTED, *steps, *validated, failed(31), started(32, 1, attempt=1), *finished)
    assert (summary.failures[0].recovery_seconds, summary.mean_validation) == (9, (60, 3.0))


@pytest.mark.parametrize(
    ("action", "state"),
    [
        ("respawn", ReplicaStatus.RESPAWNING),
        ("reallocate", ReplicaStatus.REALLOCATING),
        ("give up", ReplicaStatus.LOST),
    ],
)
def test_the_state_after_a_failure_is_what_follows(action, state):
    assert fold(STARTED, failed(10, action=action)).replicas[1].state is state


def test_a_lost_replica_stays_lost_when_the_run_succeeds():
    lost = ReplicaLost(time=START + 11, replica=1, failures=16, cause="killed by SIGKILL")
    end = RunFinished(time=START + 35, status="succeeded", seconds=35.0)
    summary = fold(STARTED, failed(10, action="give up"), lost, end)
    assert [replica.state for replica in summary.replicas.values()] == [
        ReplicaStatus.FINISHED,
        ReplicaStatus.LOST,
        ReplicaStatus.FINISHED,
    ]
    assert "replica 1 lost after 16 failures: killed by SIGKILL" in [note.text for note in summary.notes]


def test_tokens_a_second_follow_the_newest_steps_and_start_over_after_a_failure():
    summary = fold(STARTED, *(step(number, 0, number, seconds=0.5) for number in range(1, 11)))
    assert summary.replicas[0].tokens_per_second == pytest.approx(2000)
    summary(step(11, 0, 11, seconds=1.0))
    assert 1000 < summary.replicas[0].tokens_per_second < 2000
    summary(failed(12, replica=0))
    assert summary.replicas[0].tokens_per_second is None


def test_the_remaining_time_is_at_the_mean_pace():
    summary = fold(STARTED, step(10, 0, 1))
    assert summary.remaining_seconds(START + 10) is None
    summary(step(20, 0, 21))
    assert summary.remaining_seconds(START + 20) == pytest.approx(39 * 10 / 20)


def test_a_loss_that_is_no_number_is_noted_once():
    summary = fold(STARTED, *(step(number, 0, number, loss=math.nan) for number in (1, 2, 3)))
    assert math.isnan(summary.replicas[0].loss)
    assert [note.text for note in summary.notes] == ["replica 0 loss is nan at step 1"]


def test_what_training_goes_on_without_is_noted():
    slow = ReplicaSlow(time=START + 5, replica=1, outer_step=4, seconds=21.34, others=2.1)
    full = "No space left on device"
    checkpoint = WriteFailed(time=START + 6, replica=2, step=40, error=full)
    log = WriteFailed(time=START + 7, replica=None, step=0, error=full)
    assert [(note.kind, note.text) for note in fold(STARTED, slow, checkpoint, log).notes] == [
        ("warning", "replica 1 is slow: 21.3 s for outer step 4, the others 2.1 s"),
        ("bad", f"replica 2's checkpoint of step 40 could not be written: {full}; training continues without it"),
        ("bad", f"events.jsonl could not be written: {full}; training continues, its events are kept in memory"),
    ]


def test_a_lighthouse_that_fails_and_returns_is_noted():
    first = LighthouseStarted(time=START + 1, address="http://host:1", attempt=0, pid=8)
    gone = LighthouseFailed(time=START + 5, cause="exit code 1")
    again = LighthouseStarted(time=START + 6, address="http://host:1", attempt=1, pid=8)
    notes = fold(STARTED, first, gone, again).notes
    assert [(note.seconds, note.text) for note in notes] == [
        (5.0, "lighthouse failed: exit code 1; restarting it"),
        (6.0, "lighthouse is back at http://host:1"),
    ]


def test_a_resumed_run_is_noted_with_what_it_could_not_use():
    resumed = Resumed(time=START, step=20, outer_step=2, replicas=[0, 2], ignored=["replica_1/checkpoint/step-40: cut"])
    summary = fold(STARTED, resumed)
    assert [note.text for note in summary.notes] == [
        "checkpoint not used: replica_1/checkpoint/step-40: cut",
        "resumed from the checkpoints of step 20, outer step 2",
    ]
    assert summary.step == 20


def test_a_run_without_a_usable_checkpoint_says_that_it_begins_anew():
    notes = fold(STARTED, Resumed(time=START, step=0, outer_step=0, replicas=[], ignored=["cut"])).notes
    assert [note.text for note in notes] == [
        "checkpoint not used: cut",
        "no checkpoint can be used, training starts from scratch",
    ]


def test_a_traceback_is_told_by_its_last_line():
    trace = 'Traceback (most recent call last):\n  File "a.py", line 1\nRuntimeError: out of memory\n'
    assert fold(STARTED, dataclasses.replace(failed(1), cause=trace)).failures[0].cause == "RuntimeError: out of memory"


def test_read_takes_the_last_of_several_runs(tmp_path):
    path = tmp_path / "events.jsonl"
    second = [STARTED, step(3, 0, 7, loss=math.nan)]
    path.write_text("".join(to_json(event) + "\n" for event in [*run_with_a_fault(), *second]))
    summary = RunSummary.read(path)
    assert (summary.status, summary.step, summary.failures) == ("running", 7, [])
    assert math.isnan(summary.replicas[0].loss)


def test_read_leaves_out_events_of_a_newer_version_and_half_a_line(tmp_path):
    path = tmp_path / "events.jsonl"
    lines = [
        to_json(STARTED),
        '{"time": 1, "event": "comet_seen", "tail": 3}',
        to_json(step(3, 0, 7)),
        '{"time": 1, "ev',
    ]
    path.write_text("\n".join(lines))
    assert RunSummary.read(path).step == 7


def test_loss_is_the_mean_over_replicas_that_share_the_state():
    summary = fold(STARTED, *(step(1, replica, 1, loss=2.0 + replica) for replica in range(3)))
    assert summary.loss == 3.0
    summary(failed(2, replica=2))
    assert summary.loss == 2.5, "what a lost replica said last is of the past"
    assert fold(STARTED).loss is None


# Hot spares


def test_spares_start_become_ready_and_take_places():
    summary = RunSummary()
    summary(dataclasses.replace(STARTED, spares=1))
    assert summary.spares == {0: ReplicaStatus.STARTING}
    summary(SpareStarted(time=START + 3, spare=0, pids={0: 5}, actor_pid=6))
    summary(SpareReady(time=START + 5, spare=0))
    assert summary.spares == {0: ReplicaStatus.READY}
    summary(failed(17.4))
    summary(dataclasses.replace(started(17.5, 1, attempt=1), spare=0))
    assert summary.spares == {0: ReplicaStatus.STARTING}
    assert (summary.replicas[1].state, summary.replicas[1].attempts) == (ReplicaStatus.STARTING, 2)
    assert summary.notes[-1].text == "spare 0 replaces replica 1"


@pytest.mark.parametrize(
    ("action", "state", "then"),
    [("respawn", ReplicaStatus.RESPAWNING, "starting another"), ("give up", ReplicaStatus.LOST, "giving up")],
)
def test_spare_that_fails_is_noted(action, state, then):
    summary = RunSummary()
    summary(dataclasses.replace(STARTED, spares=1))
    cause = {"cause": "killed by SIGKILL", "log": "spare_0/rank_1.log", "action": action}
    summary(SpareFailed(time=START + 9, spare=0, rank=1, **cause))
    assert summary.spares == {0: state}
    assert summary.notes[-1].text == f"spare 0 failed: killed by SIGKILL; {then}, log: spare_0/rank_1.log"


# Scaling


def test_replicas_that_join_and_leave_are_noted():
    summary = RunSummary()
    summary(STARTED)
    summary(Scaled(time=START + 5, from_replicas=3, to_replicas=4, reason="a test"))
    assert summary.notes[-1].text == "scaled from 3 to 4 replicas (a test)"
    assert summary.replicas[3].state is ReplicaStatus.STARTING
    summary(Scaled(time=START + 9, from_replicas=4, to_replicas=3, reason="a test"))
    summary(ReplicaLeft(time=START + 10, replica=3, attempt=0))
    summary(outer(10.1, 3, 1))
    assert summary.replicas[3].state is ReplicaStatus.LEFT, "last words of a replica that has left"
    summary(RunFinished(time=START + 20, status="succeeded", seconds=20.0))
    assert [summary.replicas[number].state for number in (2, 3)] == [ReplicaStatus.FINISHED, ReplicaStatus.LEFT]


def test_dead_replica_that_is_not_wanted_has_left():
    summary = RunSummary()
    summary(STARTED)
    summary(failed(5, 2))
    summary(Scaled(time=START + 6, from_replicas=3, to_replicas=2, reason="a test"))
    assert summary.replicas[2].state is ReplicaStatus.LEFT
    summary(Scaled(time=START + 7, from_replicas=2, to_replicas=3, reason="a test"))
    assert summary.replicas[2].state is ReplicaStatus.STARTING


def test_warning_about_rows_is_shown_unless_the_start_has_shown_it():
    started = dataclasses.replace(STARTED, notes=['chats: a: the key "id" of a row is not used: in 2 of the first 9'])
    warnings = [DataWarning(reason=f'the key "{key}" of a row is not used', where="line 2000") for key in ("id", "x")]
    shown = [note.text for note in fold(started, *warnings).notes if "line 2000" in note.text]
    assert shown == ['data: the key "x" of a row is not used, as in line 2000']


def test_window_of_a_peer_does_not_count_again_before_its_own_report():
    events = [*faulty_run.until(lambda event: isinstance(event, OuterStep), faulty_run.run_with_a_fault())]
    before = fold(*events[:-1])
    after = fold(*events)
    assert (before.tokens, before.trained.uncommitted(before.training)) == (0, 60_000)
    assert (after.tokens, after.trained.uncommitted(after.training)) == (60_000, 0)


def test_one_pass_has_no_speed_of_an_idle_replica_and_only_a_limit_of_its_time():
    start = dataclasses.replace(STARTED, step_tokens=1000, step_batches=1, data_ends=True)
    idle = StepPadded(time=START + 2, replica=1, step=2, shard=1, first_batch=1, tokens=0, idle_ranks=2)
    summary = fold(start, step(1, 0, 1), step(1, 1, 1), idle)
    assert (summary.speed(START + 2), summary.remaining_qualifier) == (2000, "at most")


def test_mean_does_not_wait_for_a_replica_that_is_added_in_the_first_window():
    scaled = Scaled(time=START, from_replicas=3, to_replicas=4, reason="")
    assert fold(STARTED, scaled, *(step(1, replica, 1) for replica in range(3))).mean_loss == (1, 5.0)
