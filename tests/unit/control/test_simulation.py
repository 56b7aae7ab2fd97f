"""Invariants of the controller, its policy and its ledger, on random fault schedules in a simulated cluster."""

from __future__ import annotations

import dataclasses
import itertools
import math
import time

import pytest

from monarch_titan.control.controller import Controller
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.end_of_run import EndBarrier
from monarch_titan.control.events import ReplicaFailed, ReplicaLeft
from monarch_titan.control.recovery import Action, RecoveryPolicy
from monarch_titan.control.replica_record import ReplicaRecord
from monarch_titan.control.spares import Spares
from monarch_titan.options.sections import Lighthouse, Monarch
from monarch_titan.training.data_position import Batches, ShardOwners
from tests.simulation.cluster import LAUNCH, Story, play
from tests.simulation.invariants import broken, told, violations
from tests.simulation.quorum import JOIN, SLOW
from tests.simulation.replica import BUILD, MANAGER, STOP
from tests.simulation.reports import SAMPLES
from tests.simulation.schedule import Break, Crash, Death, Fault, LastWords, Moment, Outage, Scale, Schedule

SCHEDULES = 2500
"""What CI finds does not depend on the day. `make soak-simulation` looks elsewhere each time."""

BUDGET = 10.0
"""Seconds of one core. A machine that is too slow for all schedules plays fewer."""


@pytest.mark.slow
def test_invariants_hold_on_every_schedule():
    began = time.process_time()
    for seed in range(SCHEDULES):
        schedule = Schedule.draw(seed)
        assert not broken(schedule), told(seed, schedule)
        if time.process_time() - began > BUDGET:
            break


def checked(schedule: Schedule) -> Story:
    """Play a schedule and assert that all invariants hold."""
    story = play(schedule)
    assert violations(story) == []
    return story


def survives(*faults: Fault, **options) -> Story:
    """Assert that all of these faults happen and that the run succeeds."""
    schedule = Schedule(faults=faults, **options)
    story = checked(schedule)
    assert story.status == "succeeded", story.reason
    assert len(story.died) >= len(schedule.of(Death))
    return story


def test_nothing_goes_wrong_without_faults():
    assert not [logged for logged in survives().runs[0].log if isinstance(logged.event, ReplicaFailed)]


@pytest.mark.parametrize(("given", "expected"), [(None, 1_080_000), (60_000, 1_080_000), (90_000, 90_000)])
def test_a_quorum_waits_for_a_window_unless_it_is_told_otherwise(given, expected):
    """Of 60 s speaks every config.toml of the first release."""
    monarch = Monarch(quorum_timeout_seconds=1200, lighthouse=Lighthouse(join_timeout_ms=given))
    assert monarch.join_timeout_ms == expected


@pytest.mark.parametrize(
    ("window", "replicas"), [*itertools.product([1.0, 10.0, 100.0, 1000.0, 7200.0], [2, 3, 8]), (1.0, 64), (7200.0, 64)]
)
def test_every_window_counts_again_from_the_second_outer_step_after_a_recovery(window, replicas):
    """The healed replica asks a window before its peers, who never ask at the same moment."""
    windows = tuple(window + 0.03 * replica for replica in range(replicas))
    many = {"num_replicas": replicas, "min_replicas": replicas // 2, "max_replicas": replicas}
    faults = (Death(replica=1, moment=Moment.WINDOW, nth=1, after=0.1),)
    (run,) = survives(*faults, window_seconds=windows, outer_steps=6, **many).runs
    away = math.ceil((LAUNCH + MANAGER + BUILD + STOP) / window)
    assert len(run.replicas[0].state.windows) >= replicas * 6 - 1 - away, "the victim's, and those until it has healed"


FIRST = {
    Moment.HEALING: [Death(replica=1, moment=Moment.WINDOW, nth=1)],
    Moment.ATTENDING: [Death(replica=2, moment=Moment.COMMITTED, nth=2)],
}


@pytest.mark.parametrize("last_words", LastWords)
@pytest.mark.parametrize("moment", Moment)
def test_death_at_every_moment_is_survived(moment, last_words):
    spares = 2 if moment is Moment.SPARE else 0
    death = Death(replica=1, moment=moment)
    survives(*FIRST.get(moment, []), death, last_words=last_words, checkpoint_every=1, spares=spares)


TRAINING = (Moment.WINDOW, Moment.QUORUM, Moment.HEALING, Moment.OUTER_STEP, Moment.COMMITTED, Moment.SAVING)


@pytest.mark.parametrize("moment", TRAINING)
def test_spare_takes_the_place_of_a_replica_that_dies_at_any_moment(moment):
    faults = (*FIRST.get(moment, []), Death(replica=1, moment=moment))
    (run,) = survives(*faults, spares=1, checkpoint_every=1).runs
    assert len(run.launches) == 3 + len(faults)
    assert [spare.replica.launch.attempt for spare in run.spares if spare.replica] == list(range(1, len(faults) + 1))


def test_two_replicas_that_die_at_once_get_the_one_spare_and_an_ordinary_relaunch():
    dead = Outage(at=20.0, replicas=(0, 2))
    (run,) = survives(dead, spares=1).runs
    assert sum(spare.replica is not None for spare in run.spares) == 1


@pytest.mark.parametrize("replicas", [1, 2, 4])
@pytest.mark.parametrize("at", [0.7, 12.0, 19.0, 40.0])
def test_run_is_scaled_at_any_time(replicas, at):
    scale = Scale(at=at, replicas=replicas)
    (run,) = survives(scale, checkpoint_every=1, outer_steps=5).runs
    left = [logged.event.replica for logged in run.log if isinstance(logged.event, ReplicaLeft)]
    assert set(range(replicas, 3)) == set(left) or at < 1
    assert {launch.replica for _, launch in run.launches} >= set(range(replicas))


def test_replica_that_left_goes_on_with_its_shard():
    survives(Scale(at=12.0, replicas=2), Scale(at=40.0, replicas=3), outer_steps=6)


def seen(schedule: Schedule) -> tuple[int, ...]:
    """Windows of each shard that are in the parameters at the end."""
    state = checked(schedule).runs[-1].replicas[0].state
    return tuple(count // SAMPLES for count in state.counts)


def test_others_read_the_shard_of_a_replica_that_is_given_up_and_one_that_never_had_a_replica():
    given_up = tuple(Death(replica=1, moment=Moment.WINDOW, nth=nth) for nth in (1, 2))
    schedule = Schedule(faults=given_up, outer_steps=8, away=1, respawns=1, max_failures=2)
    trained = 8 + 1 + 8
    assert seen(schedule) == (4, 4, 5, 4)
    assert sum(seen(schedule)) == trained
    assert seen(dataclasses.replace(schedule, away=9)) == (8, 1, 8, 0)


def test_shards_are_read_on_by_fewer_replicas_after_a_restart():
    schedule = Schedule(outer_steps=6, away=1, checkpoint_every=1, faults=(Scale(at=12.0, replicas=2), Crash(at=50.0)))
    assert max(seen(schedule)) - min(seen(schedule)) <= 1


@pytest.mark.parametrize("moment", TRAINING)
def test_run_is_scaled_during_a_failure(moment):
    faults = (*FIRST.get(moment, []), Death(replica=1, moment=moment))
    survives(*faults, Scale(at=14.0, replicas=2), Scale(at=30.0, replicas=4), outer_steps=6, checkpoint_every=1)


def test_death_of_all_replicas_but_one_and_of_the_lighthouse_is_survived():
    survives(Outage(at=20.0, replicas=(0, 2), lighthouse=True))


def test_death_of_all_replicas_at_once_fails_only_a_run_without_checkpoints():
    dead = Outage(at=20.0, replicas=(0, 1, 2))
    assert "no other replica is left to heal from" in checked(Schedule(faults=(dead,))).reason
    assert len(survives(dead, checkpoint_every=1, outer_steps=4).runs) == 1


@pytest.mark.parametrize("lost", [(), (0,), (0, 1, 2)])
def test_run_that_is_killed_as_a_whole_goes_on(lost):
    survives(Crash(at=27.0, lost=lost), Crash(at=17.0), checkpoint_every=1, outer_steps=5)


def test_run_fails_at_once_when_the_only_replica_with_a_checkpoint_dies():
    only = (Crash(at=27.0, lost=(1, 2)), Death(replica=0, moment=Moment.START, nth=1))
    schedule = Schedule(faults=only, checkpoint_every=1, outer_steps=5)
    assert "no other replica is left to heal from" in checked(schedule).reason


def test_all_reduce_that_breaks_with_nobody_dead_is_survived():
    survives(Break(nth=1), torn=0)
    survives(Break(nth=1), torn=1)


def test_one_schedule_always_plays_the_same_way():
    schedule = Schedule(faults=(Death(replica=1, moment=Moment.OUTER_STEP),), torn=1)

    def log() -> list[tuple[float, str]]:
        return [(logged.at, type(logged.event).__name__) for logged in play(schedule).runs[0].log]

    assert log() == log()


# Found by the test above ----------------------------------------------------------------------------------------------


def test_single_replica_that_is_scaled_up_between_two_attempts_still_restarts():
    faults = Outage(at=5.0, replicas=(0,)), Outage(at=6.5, replicas=(0,)), Scale(at=10.0, replicas=2)
    survives(*faults, num_replicas=1, min_replicas=1, checkpoint_every=1, backoff_seconds=20.0)


def test_window_starts_at_the_committed_sample_if_only_a_peer_committed_the_last_one():
    assert broken(schedule := Schedule.draw(1343)) == [], told(1343, schedule)


def test_replica_that_dies_with_an_outer_step_of_its_own_does_not_fail_the_run():
    """Replica 0 alone commits outer step 2, because replica 1 dies in it, and dies in the next window."""
    dies_in_it = Death(replica=1, moment=Moment.OUTER_STEP, nth=1)
    survives(dies_in_it, Death(replica=0, moment=Moment.WINDOW, nth=2), torn=1)


def test_replica_that_has_just_healed_keeps_the_run_going():
    """Replica 1 has replica 0's state when that one dies in the outer step after."""
    dies_in_it = Death(replica=0, moment=Moment.OUTER_STEP, after=0.25)
    survives(Death(replica=1, moment=Moment.WINDOW), dies_in_it, num_replicas=2)


@pytest.mark.parametrize("moment", [Moment.OUTER_STEP, Moment.COMMITTED])
def test_window_of_a_replica_that_died_in_or_right_after_its_outer_step_is_not_read_again(moment):
    """Replica 1 gives its window and dies: in the outer step that the others take, or before it can say so."""
    survives(Death(replica=1, moment=moment), last_words=LastWords.LOST, torn=2)


@pytest.mark.parametrize("fault", [Break(nth=0), Death(replica=1, moment=Moment.OUTER_STEP)], ids=str)
@pytest.mark.parametrize("seconds", [30.0, SLOW])
def test_replica_that_alone_has_an_outer_step_joins_the_others_again(fault, seconds):
    """Replica 0 has the result of an all-reduce, and is in its next window, perhaps longer than a quorum waits."""
    failed = [log.event for log in survives(fault, torn=1, window_seconds=(seconds,) * 3).runs[0].log]
    stopped = [event.replica for event in failed if isinstance(event, ReplicaFailed) and "its state" in event.cause]
    assert stopped == ([0] if seconds > JOIN else [])


def test_replicas_of_two_states_join_again_where_the_third_died_before_it_could_say_whose_it_has():
    """Replica 0 alone has the first outer step; replica 1 alone what it then takes with replica 2, which is lost."""
    dies = (
        Death(replica=2, moment=Moment.OUTER_STEP, nth=1, after=0.05),
        Death(replica=2, moment=Moment.LAUNCH, nth=1),
    )
    slow = {"window_seconds": (100.0,) * 3, "outer_steps": 2}
    survives(Break(nth=0), *dies, torn=1, max_failures=2, last_words=LastWords.LOST, **slow)


def test_run_that_is_stopped_while_a_spare_that_has_died_is_given_a_place_leaves_nothing():
    seed = 572762268026  # the moment is one of a thousandth of a second
    assert broken(schedule := Schedule.draw(seed)) == [], told(seed, schedule)


def test_states_of_one_outer_step_are_told_apart_before_a_replica_that_has_neither_heals():
    """Replica 0 alone has the first outer step, then replica 1; replica 2 lives and has had neither."""
    dies = (
        Death(replica=3, moment=Moment.OUTER_STEP, nth=1, after=0.05),
        Death(replica=3, moment=Moment.LAUNCH, nth=1),
    )
    four = {"num_replicas": 4, "min_replicas": 3, "window_seconds": (100.0,) * 4}
    survives(Break(nth=0), *dies, torn=1, max_failures=2, last_words=LastWords.LOST, **four)


# The simulation notices -----------------------------------------------------------------------------------------------


def _mix_up_replicas(monkeypatch):
    monkeypatch.setattr(
        DataLedger, "for_launch", lambda self, replica, _: {replica: self.left_by(0)[0]} if self.left_by(0) else {}
    )


def _mix_up_ranks(monkeypatch):
    record = DataLedger.record
    monkeypatch.setattr(
        DataLedger, "record", lambda self, shard, _, *data, reader: record(self, shard, 0, *data, reader=reader)
    )


def _go_on_where_it_was_last(monkeypatch):
    seek = Batches.seek
    monkeypatch.setattr(Batches, "seek", lambda self, count, *_: seek(self, max([count, *self._loader_states])))


def _read_on_by_everybody(monkeypatch):
    def of(self, replica):
        return [shard for shard, reader in enumerate(self.by_shard) if reader == replica or self.missed[shard]]

    monkeypatch.setattr(ShardOwners, "of", of)


def _take_a_failed_replica_for_one_with_a_state(monkeypatch):
    end_attempt = ReplicaRecord.end_attempt

    def end(self):
        end_attempt(self)
        self.attempt.has_state = True

    monkeypatch.setattr(ReplicaRecord, "end_attempt", end)


def _count_failures_for_ever(monkeypatch):
    received = Controller.receive

    def receive(self, message):
        failures = [record.failures for record in self._records]
        received(self, message)
        for record, before in zip(self._records, failures, strict=True):
            record.failures = max(record.failures, before)

    monkeypatch.setattr(Controller, "receive", receive)


def _never_give_up(monkeypatch):
    monkeypatch.setattr(RecoveryPolicy, "next", lambda *_: Action.RESPAWN)


def _take_no_spare(monkeypatch):
    async def take(*_):
        return None

    monkeypatch.setattr(Spares, "take", take)


def _hold_nobody_at_the_end(monkeypatch):
    monkeypatch.setattr(EndBarrier, "_all_held", lambda self: any(record.held for record in self._records))


def _help_nobody_at_the_end(monkeypatch):
    monkeypatch.setattr(EndBarrier, "_quorum_wanted", lambda self: False)


def _dying(moment: Moment, *nths: int) -> Schedule:
    return Schedule(outer_steps=5, faults=tuple(Death(replica=1, moment=moment, nth=nth) for nth in nths))


ALONE_WITH_ITS_STEP = Schedule(
    outer_steps=5,
    torn=1,
    faults=(Death(replica=1, moment=Moment.OUTER_STEP, nth=1), Death(replica=0, moment=Moment.WINDOW, nth=2)),
)
ALL_DEAD = Schedule(faults=(Outage(at=20.0, replicas=(0, 1, 2)),))
ONE_LATE = Schedule(window_seconds=(8.0, 9.0, SLOW))


@pytest.mark.parametrize(
    ("bug", "schedule", "noticed"),
    [
        (_mix_up_replicas, _dying(Moment.WINDOW, 1), "of another shard"),
        (_mix_up_ranks, dataclasses.replace(_dying(Moment.WINDOW, 1), ranks=2), "of another shard"),
        (_go_on_where_it_was_last, ALONE_WITH_ITS_STEP, "samples lost"),
        (_read_on_by_everybody, Schedule(outer_steps=5, away=1), "samples repeated"),
        (_take_a_failed_replica_for_one_with_a_state, ALL_DEAD, "goes on for ever"),
        (_count_failures_for_ever, _dying(Moment.WINDOW, 1, 3), "in a row, not 0"),
        (_never_give_up, _dying(Moment.LAUNCH, *range(16)), "after 16 in a row"),
        (
            _take_no_spare,
            dataclasses.replace(_dying(Moment.WINDOW, 1), spares=1),
            "launched anew while spares [0] wait",
        ),
        (_hold_nobody_at_the_end, ONE_LATE, "end with different states"),
        (_help_nobody_at_the_end, _dying(Moment.COMMITTED, 4), "goes on for ever"),
    ],
)
def test_bug_is_noticed(monkeypatch, bug, schedule, noticed):
    assert broken(schedule) == []
    bug(monkeypatch)
    found = broken(schedule)
    assert any(noticed in sentence for sentence in found), found
