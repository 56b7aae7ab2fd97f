"""Finds out that one allocation, which cannot get other hosts, has too few left to train."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from monarch_titan.launch.agents.host_table import HostTable
from monarch_titan.launch.contracts import LEFT_THE_JOB, OneAllocation
from monarch_titan.runtime.timeouts import NODE_POLL_SECONDS


async def until_too_few(allocation: OneAllocation, table: HostTable, needed: Callable[[], int]) -> str:
    """Wait until fewer than the ``needed`` hosts can ever train again, and return the reason.

    A host that is only unreachable still counts, because it may be rebooting. The scheduler decides about it.
    """
    names = list(allocation.own_hosts)

    def is_short() -> bool:
        return sum(slot.host is not None and not slot.bad for slot in table.slots()) < needed()

    while True:
        await table.changes.until(is_short)
        await asyncio.sleep(NODE_POLL_SECONDS)
        if not is_short():
            continue
        left = set(await allocation.hosts_left())
        reasons = {name: table.health[name].lasting_fault if name in left else LEFT_THE_JOB for name in names}
        unusable = {name: reason for name, reason in reasons.items() if reason}
        usable = len(names) - len(unusable) + sum(not slot.bad for slot in table.joined.slots.values())
        if unusable and usable < needed():
            name, reason = next(iter(unusable.items()))
            others = f", and {len(unusable) - 1} more" if len(unusable) > 1 else ""
            return f"this job has too few usable hosts, {usable} of {needed()} ({name}: {reason}{others})"
