"""When a replica asks for its next hosts before a time limit, and when it leaves its present ones."""

from __future__ import annotations

import asyncio
import math
import statistics
from collections.abc import Sequence

from monarch_titan.launch.agents.host_table import HostSlot, HostTable, SubmittedJob, now
from monarch_titan.launch.agents.lending import OLD, HostLender
from monarch_titan.runtime.timeouts import LAST_MOVE_SECONDS, MOVE_SECONDS

WAIT_FACTOR = 6
"""A replica requests its next job this many mean queue waits before it must leave, but not before half of its current
job's time is over."""


async def until_move(slots: list[HostSlot], table: HostTable, lending: HostLender, waits: Sequence[float]) -> float:
    """Wait until other hosts are ready, or the replica must leave without them. Returns the seconds left.

    The replica is then in ``lending.moving``. ``waits`` are the seconds that recent jobs have queued for.
    """
    name = slots[0].owner
    jobs = {slot.job for slot in slots}
    await table.deadlines.until(lambda: any(job.deadline < math.inf for job in jobs))
    job = min(jobs, key=lambda each: each.deadline)
    await asyncio.sleep(job.time_at(0.5) - now())
    lead = WAIT_FACTOR * statistics.fmean(waits)
    replicas = {slot.owner for slot in table.slots() if slot.is_lent and not slot.owner.startswith("spare")}
    # If the run cannot spare the replica, it stays until the limit, and a next job that starts early would be idle.
    if len(replicas) > lending.min_replicas:
        lead = max(lead, job.deadline - job.time_at(0.75))
    await asyncio.sleep(_last_moment(name, table) - lead - now())
    if name not in lending.moving:
        lending.moving.append(name)
        table.changes.notify()
    is_ready = False
    while not is_ready and (left := _last_moment(name, table) - now()) > 0:
        is_ready = await table.changes.until(lambda: lending.can_move(name), within=left)
    job.is_retired = True
    for slot in slots:
        slot.position = None
    return job.deadline - now()


def _last_moment(name: str, table: HostTable) -> float:
    """Return when a replica must leave. Replicas whose jobs end together take turns: each heals from the others."""
    first_to_end: dict[str, SubmittedJob] = {}
    for slot in table.slots():
        if slot.is_lent and slot.job.deadline < first_to_end.get(slot.owner, table.joined).deadline:
            first_to_end[slot.owner] = slot.job
    moment = math.inf
    for owner, job in sorted(first_to_end.items(), key=lambda item: item[1].deadline)[::-1]:
        turn = min(MOVE_SECONDS, (job.time_at(OLD) - job.time_at(0.5)) / len(first_to_end))
        moment = min(moment - turn, max(job.deadline - LAST_MOVE_SECONDS, job.time_at(OLD)))
        if owner == name:
            break
    return moment
