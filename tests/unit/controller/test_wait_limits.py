"""The beginning and the end of an outage. ``test_month.py`` has its time limits."""

import asyncio

from monarch_titan.control.restart_policy import RecoveryPolicy
from monarch_titan.controller.wait_limits import WaitLimits
from monarch_titan.runtime.tasks import ConditionSignal


def test_outage_ends_with_a_higher_step_than_ever_before():
    async def play():
        events = []
        patience = WaitLimits([], RecoveryPolicy(), 1, ConditionSignal(), events.append)
        patience.note_progress(30)
        patience.wait_out("no disk", 30)
        patience.note_progress(25)
        assert patience.is_waiting(), "it only repeats lost steps"
        patience.note_progress(31)
        assert not patience.is_waiting()
        patience.wait_out("no network", 31)
        assert [event.reason for event in events] == ["no disk", "no network"]

    asyncio.run(play())
