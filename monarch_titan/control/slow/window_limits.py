"""Keeps replicas from waiting for a slow one: it gets a limit on its training time, and ends its window early.

The *usual time* of a window is the training time within which half of the replicas have trained all of it. Limits count
only training, so a validation or a checkpoint never shortens a window. A healthy run gets no limit at all.

A replica that is not ready ``grace`` seconds after half of them is limited to the usual time plus the grace. If its
whole window would have taken longer than that, it is *slow*, and its next window is limited to the usual time from the
start. Its peers then do not wait at all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from monarch_titan.control.contracts import WindowLimit
from monarch_titan.control.events import QuorumRequested
from monarch_titan.control.replica_record import ReplicaRecord
from monarch_titan.runtime.tasks import broadcast, cancel
from monarch_titan.runtime.timeouts import MIN_GRACE_SECONDS


class WindowLimits:
    """Follows the replicas' arrival at each quorum, and limits the late ones.

    Args:
        factor: ``monarch.recovery.max_window_factor``; 0 sets no limits.
    """

    def __init__(self, records: Sequence[ReplicaRecord], factor: float) -> None:
        self._records, self._factor = records, factor
        self._outer_step = -1
        self._arrived: dict[int, QuorumRequested] = {}
        self._whole: list[float] = []
        """Training times of the replicas that have trained the whole window."""
        self._usual: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._orders: set[asyncio.Task[None]] = set()

    def take(self, report: QuorumRequested) -> None:
        """Note a rank's request for a quorum."""
        if not self._factor or report.rank or report.window_seconds is None:
            return
        if report.outer_step != self._outer_step:
            self._stop_timer()
            self._outer_step, self._arrived, self._whole, self._usual = report.outer_step, {}, [], None
        self._arrived[report.replica] = report
        if self._usual is not None:
            self._judge(report, self._usual)
        elif not report.cut:
            self._whole.append(report.window_seconds)
            if 2 * len(self._whole) >= len(self._members()):
                usual = self._usual = max(self._whole)
                self._timer = asyncio.get_running_loop().call_later(self._grace(usual), self._limit_late, usual)
                for each in self._arrived.values():
                    self._judge(each, usual)

    def _members(self) -> list[ReplicaRecord]:
        return [each for each in self._records if each.replica is not None and each.has_state]

    def _grace(self, usual: float) -> float:
        return max((self._factor - 1) * usual, MIN_GRACE_SECONDS)

    def _judge(self, report: QuorumRequested, usual: float) -> None:
        record, seconds = self._records[report.replica], report.window_seconds or 0.0
        if record.attempt.number != report.attempt:
            return
        if seconds <= usual + self._grace(usual):
            record.note_usual_window()
            return
        record.note_slow_window(usual / seconds)
        self._send(record, WindowLimit(report.outer_step + 1, usual))

    def _limit_late(self, usual: float) -> None:
        for record in self._members():
            if record.replica_id not in self._arrived and not record.attempt.asking:
                self._send(record, WindowLimit(self._outer_step, usual + self._grace(usual)))

    def _send(self, record: ReplicaRecord, limit: WindowLimit) -> None:
        if record.replica is not None:
            self._orders.add(order := asyncio.create_task(broadcast([record.replica.tell(limit)])))
            order.add_done_callback(self._orders.discard)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    async def close(self) -> None:
        self._stop_timer()
        await cancel(*self._orders)
