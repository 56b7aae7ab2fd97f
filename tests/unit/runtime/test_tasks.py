"""Who waits for a condition looks again when something has changed, and not more often than needed."""

import asyncio

from monarch_titan.runtime.tasks import ConditionSignal


def test_many_changes_are_looked_at_together_and_none_is_missed():
    looked = []

    async def scenario():
        changes, reports = ConditionSignal(), []

        def arrived():
            looked.append(len(reports))
            return len(reports) == 1000

        waiting = asyncio.create_task(changes.until(arrived))
        await asyncio.sleep(0)
        for report in range(1000):
            reports.append(report)
            changes.notify()
            await asyncio.sleep(0)
        assert await asyncio.wait_for(waiting, 5)

    asyncio.run(scenario())
    assert looked[:2] == [0, 1], "the first change is looked at as soon as it has come"
    assert len(looked) < 100


def test_a_condition_is_looked_at_once_more_when_the_time_is_over():
    async def scenario():
        holds = []
        asyncio.get_running_loop().call_later(0.01, holds.append, True)
        return await ConditionSignal().until(lambda: bool(holds), within=0.05)

    assert asyncio.run(scenario())
