"""The record of a replica: its reason to leave, and the tasks that it wakes."""

import asyncio

from monarch_titan.controller.replica_record import LeaveReason, ReplicaRecord
from monarch_titan.runtime.tasks import ConditionSignal


class CountingSignal(ConditionSignal):
    count = 0

    def notify(self) -> None:
        self.count += 1


def record() -> ReplicaRecord:
    return ReplicaRecord(0, 1, CountingSignal())


def test_change_wakes_waiting_task():
    async def scenario():
        replica = ReplicaRecord(0, 1, ConditionSignal())
        waiting = asyncio.create_task(replica.changes.until(lambda: replica.lost))
        await asyncio.sleep(0)
        replica.give_up()
        assert await asyncio.wait_for(waiting, 5)

    asyncio.run(scenario())


def test_inner_step_notifies_only_while_leaving():
    replica = ReplicaRecord(0, 1, signal := CountingSignal())
    replica.take_step(1)
    assert signal.count == 0
    replica.leave(LeaveReason.SLOW)
    replica.take_step(2)
    assert signal.count == 2


def test_time_limit_outlasts_cancelled_replacement():
    replica = record()
    replica.leave(LeaveReason.SLOW)
    replica.leave(LeaveReason.TIME_LIMIT)
    replica.cancel_leave(LeaveReason.SLOW)
    assert replica.attempt.leaving is LeaveReason.TIME_LIMIT


def test_reason_is_final_after_dismissal():
    replica = record()
    replica.leave(LeaveReason.SLOW)
    replica.dismiss()
    replica.leave(LeaveReason.TIME_LIMIT)
    replica.depart()
    assert "slow" in replica.bad_hosts and not replica.wants_to_leave
