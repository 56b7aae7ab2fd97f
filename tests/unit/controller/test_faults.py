"""Failures on purpose hit the process they are meant for, once."""

from __future__ import annotations

import asyncio
import contextlib
import os
from signal import SIGKILL
from typing import Any

import pytest

from monarch_titan.control.events import (
    Event,
    FaultInjected,
    LighthouseStarted,
    ReplicaFailed,
    ReplicaLeft,
    ReplicaStarted,
    Step,
)
from monarch_titan.control.fault_injection import KINDS, FaultInjector, FaultOptions, ScheduledFault
from tests.simulators.histories.clock import VirtualTime

FIRST, SECOND = {0: 100, 1: 101}, {0: 200, 1: 201}
ACTOR = 50


def started(replica: int, pids: dict[int, int], attempt: int = 0) -> ReplicaStarted:
    return ReplicaStarted(replica=replica, attempt=attempt, pids=pids, actor_pid=ACTOR)


def step(replica: int, number: int) -> Step:
    return Step(replica=replica, step=number, loss=1.0, tokens=1, seconds=1.0)


class Processes:
    """Stands in for the host's: which signals were sent, and which processes are dead."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, int]] = []
        self.dead: set[int] = set()

    def kill(self, pid: int, number: int) -> None:
        if pid in self.dead:
            raise ProcessLookupError
        self.sent.append((pid, number))


@pytest.fixture
def processes(monkeypatch):
    processes = Processes()
    monkeypatch.setattr(os, "kill", processes.kill)
    return processes


def inject(*schedule: str, events: list[Event], **section: Any) -> list[Event]:
    """Show events to an injector of these faults; returns what it logs."""
    logged: list[Event] = []
    injector = FaultInjector(FaultOptions(schedule=list(schedule), **section), logged.append)
    for event in events:
        injector(event)
    return logged


def test_signal_goes_to_the_rank_at_the_step(processes):
    events = [started(0, {0: 1, 1: 2}), started(1, FIRST), step(1, 1), step(0, 2), step(0, 3)]
    inject("SIGKILL replica 1 rank 1 at step 2", events=events)
    assert processes.sent == []
    inject("SIGKILL replica 1 rank 1 at step 2", events=[*events, step(1, 2)])
    assert processes.sent == [(101, SIGKILL)]


def test_what_was_done_is_logged(processes):
    (event,) = inject("SIGSTOP replica 1 rank 0 at step 2", events=[started(1, FIRST), step(1, 2)])
    assert isinstance(event, FaultInjected)
    assert (event.replica, event.rank, event.step, event.pid, event.signal) == (1, 0, 2, 100, "SIGSTOP")


def test_step_that_is_not_reported_is_made_up_for_at_the_next(processes):
    (event,) = inject("SIGKILL replica 1 rank 0 at step 2", events=[started(1, FIRST), step(1, 10)])
    assert event.step == 10


def test_fault_is_injected_once(processes):
    events = [started(1, FIRST), step(1, 2), step(1, 3), started(1, SECOND, attempt=1), step(1, 2)]
    inject("SIGKILL replica 1 rank 0 at step 2", events=events)
    assert processes.sent == [(100, SIGKILL)]


def test_continued_run_skips_the_faults_that_are_behind_it(processes):
    schedule = ["SIGKILL replica 1 rank 0 at step 30", "SIGKILL replica 1 rank 1 at step 31"]
    injector = FaultInjector(FaultOptions(schedule=schedule), lambda event: None, resumed=30)
    for event in (started(1, FIRST), step(1, 31)):
        injector(event)
    assert processes.sent == [(101, SIGKILL)]


def test_respawned_process_is_hit_and_not_the_old_one(processes):
    faults = ["SIGKILL replica 1 rank 0 at step 2", "SIGKILL replica 1 rank 0 at step 4"]
    inject(*faults, events=[started(1, FIRST), step(1, 2), started(1, SECOND, attempt=1), step(1, 4)])
    assert processes.sent == [(100, SIGKILL), (200, SIGKILL)]


def test_several_faults_at_one_step_are_all_injected(processes):
    faults = [f"SIGKILL replica 1 rank {rank} at step 2" for rank in range(2)]
    inject(*faults, events=[started(1, FIRST), step(1, 2)])
    assert processes.sent == [(100, SIGKILL), (101, SIGKILL)]


def test_process_that_has_just_died_leaves_the_fault_to_its_successor(processes):
    processes.dead = {100}
    events = [started(1, FIRST), step(1, 2), started(1, SECOND, attempt=1), step(1, 2)]
    (event,) = inject("SIGKILL replica 1 rank 0 at step 2", events=events)
    assert processes.sent == [(200, SIGKILL)]
    assert event.pid == 200


def test_whole_replica_and_the_lighthouse_can_be_hit(processes):
    events = [LighthouseStarted(address="", attempt=0, pid=7), started(1, FIRST), step(1, 2)]
    logged = inject("replica replica 1 at step 1", "lighthouse at step 2", events=events)
    assert processes.sent == [(100, SIGKILL), (101, SIGKILL), (7, SIGKILL)]
    assert [(event.replica, event.rank) for event in logged] == [(1, 0), (1, 1), (None, None)]


def test_actor_and_host_can_be_hit(processes):
    events = [started(1, FIRST), step(1, 2)]
    (event,) = inject("actor replica 1 at step 1", events=events)
    assert processes.sent == [(ACTOR, SIGKILL)]
    assert (event.replica, event.rank) == (1, None)
    processes.sent.clear()
    inject("host replica 1 at step 1", events=events)
    assert processes.sent == [(100, SIGKILL), (101, SIGKILL), (ACTOR, SIGKILL)]


@pytest.mark.parametrize(
    "text", ["", "SIGKILL", "SIGWINCH at step 3", "SIGKILL rank 1 at step 3", "SIGKILL at step -1"]
)
def test_what_is_no_fault_is_refused(text):
    with pytest.raises(ValueError, match=text or "^$"):
        ScheduledFault.parse(text)


def test_fault_without_replica_or_rank_hits_a_random_one(processes):
    for seed in range(20):
        events = [started(0, {0: 1, 1: 2}), started(1, FIRST), step(1, 2)]
        inject("SIGKILL at step 2", events=events, seed=seed)
    assert {pid for pid, _ in processes.sent} == {1, 2, 100, 101}


def times(seconds: float, **section: Any) -> list[FaultInjected]:
    """Random faults of a run that goes on for 4,000 seconds and tells of one step."""
    logged: list[FaultInjected] = []

    async def run() -> None:
        injector = FaultInjector(FaultOptions(mtbf_seconds=seconds, **section), logged.append)
        for event in (started(0, {0: 1}), started(1, FIRST), step(0, 1)):
            injector(event)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(injector.inject_at_random(), 4000)

    with asyncio.Runner(loop_factory=VirtualTime) as runner:
        runner.run(run())
    return logged


def test_random_faults_come_as_often_as_they_are_to_and_the_same_ones_for_a_seed(processes):
    faults = times(40.0)
    assert 70 < len(faults) < 130
    sent = list(processes.sent)
    assert {pid for pid, _ in sent} == {1, 100, 101}
    processes.sent.clear()
    times(40.0)
    assert processes.sent == sent
    processes.sent.clear()
    times(40.0, seed=1)
    assert processes.sent != sent


def test_random_faults_are_of_the_kinds_that_are_asked_for(processes):
    assert {fault.signal for fault in times(40.0, kinds=["SIGSTOP", "SIGSEGV"])} == {"SIGSTOP", "SIGSEGV"}


def test_replica_that_has_failed_is_not_hit_again_before_it_is_back(processes):
    gone = ReplicaFailed(replica=0, attempt=0, rank=0, step=1, cause="", log="", action="respawn")
    assert inject("SIGKILL replica 0 at step 2", events=[started(0, FIRST), gone, step(0, 2)]) == []


def test_replica_that_has_left_is_not_hit(processes):
    """Its process ids may be anybody's by now."""
    left = ReplicaLeft(replica=0, attempt=0)
    assert inject("SIGKILL replica 0 at step 2", events=[started(0, FIRST), left, step(0, 2)]) == []
    assert processes.sent == []


def test_every_kind_can_be_scheduled():
    assert all(ScheduledFault.parse(f"{kind} at step 1").kind == kind for kind in KINDS)
