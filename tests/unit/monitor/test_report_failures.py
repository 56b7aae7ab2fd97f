"""The paragraph on a failure says where, why, what the others did and when the replica was back."""

from __future__ import annotations

import dataclasses

from monarch_titan.control.events import FaultInjected, OuterStep, ReplicaStarted
from monarch_titan.monitor.event_messages import paragraph
from tests.support.made_events import START, STARTED, failed, fold, outer

KILLED = failed(40, replica=1)


def commit(at: float, replica: int, number: int, participants: int) -> OuterStep:
    return dataclasses.replace(outer(at, replica, number), participants=participants)


def told(*events: object) -> str:
    summary = fold(STARTED, *events)
    return paragraph(summary.failures[-1], summary)


def test_everything_that_is_known_is_told_in_order():
    fault = FaultInjected(time=START + 39.9, replica=1, rank=1, step=25, pid=5, signal="SIGKILL")
    again = ReplicaStarted(time=START + 43, replica=1, attempt=1, pids={0: 7}, actor_pid=6)
    text = told(fault, KILLED, commit(41.5, 0, 3, 2), commit(41.6, 2, 3, 2), again, commit(55.5, 1, 4, 3))
    assert text == (
        f"Replica 1 rank {KILLED.rank} failed 40.0 s into the run, at step {KILLED.step}: {KILLED.cause}. "
        "The fault was injected 0.1 s earlier. "
        "Outer step 3 was committed 1.5 s later, by 2 replicas. "
        "Its processes were up again after 3.0 s. "
        "It was back 15.6 s after the fault."
    )


def test_replica_does_not_answer_its_own_failure():
    assert "Outer step" not in told(KILLED, commit(55, 1, 3, 1))
