"""Finds the replicas that keep their peers waiting, names the cause, and limits those whose training is slow.

Each rank reports the seconds of its window by time category. A replica's *training time* is that of its fastest rank,
because a rank that waits for another's user code or save counts that as training. Its other times are those of its
slowest rank. The *usual times* of a window are those within which half of the replicas have trained all of it.

A replica that is not ready ``grace`` seconds after half of them may train for the usual time plus the grace, and then
ends its window early. If its whole window would have taken longer than that, the window was *slow*. After two slow
windows in a row, the next is limited to the usual time from its start, so the peers do not wait at all. Limits count
only training, so a callback, a validation or a checkpoint never shortens a window, and a healthy run gets no limit.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from monarch_titan.control.contracts import WindowLimit
from monarch_titan.control.events import Event, ReplicaSlow
from monarch_titan.control.restart_policy import WINDOW_FACTOR, RecoveryPolicy
from monarch_titan.control.trainer_reports import WindowTimed
from monarch_titan.controller.replica_record import ReplicaRecord
from monarch_titan.runtime.tasks import broadcast, cancel
from monarch_titan.runtime.timeouts import MIN_GRACE_SECONDS

KEPT_WINDOWS = 100
"""Windows whose usual times are kept for a replica that arrives after its peers have left."""

IN_A_ROW = 2
"""Slow windows in a row that show slow training. A single one may be due to a stall or to compilation."""


@dataclass(slots=True)
class _Window:
    ranks: dict[int, dict[int, WindowTimed]] = field(default_factory=dict)
    """Replica -> rank -> its report, until the replica has arrived."""
    arrived: dict[int, WindowTimed] = field(default_factory=dict)
    """Replica -> its times, once all its ranks have reported."""
    usual: WindowTimed | None = None


class StragglerDetector:
    """Follows the replicas' arrival at the end of each window."""

    def __init__(self, records: Sequence[ReplicaRecord], policy: RecoveryPolicy, log: Callable[[Event], None]) -> None:
        self._records = records
        self._policy = policy
        self._log = log
        self._windows: dict[int, _Window] = {}
        self._in_a_row = Counter[tuple[int, str]]()
        """Replica and cause -> windows in a row in which it was slow enough for a report."""
        self._timer: asyncio.TimerHandle | None = None
        self._orders: set[asyncio.Task[None]] = set()

    def take(self, report: WindowTimed) -> None:
        """Note a rank's times."""
        window = self._window_of(report)
        ranks = window.ranks.setdefault(report.replica, {})
        ranks[report.rank] = report
        if len(ranks) < self._records[report.replica].ranks:
            return
        fastest = min(each.training_seconds for each in ranks.values())
        times = window.arrived[report.replica] = replace(_longest(list(ranks.values())), training_seconds=fastest)
        ranks.clear()
        if window.usual is not None:
            self._judge(times, window.usual)
            return
        whole = [each for each in window.arrived.values() if not each.cut]
        if whole and 2 * len(whole) >= len(self._members()):
            usual = window.usual = _longest(whole)
            self._stop_timer()
            if self._limits(usual):
                grace = self._grace(usual.training_seconds)
                self._timer = asyncio.get_running_loop().call_later(grace, self._limit_late, window, usual)
            for each in window.arrived.values():
                self._judge(each, usual)

    def _window_of(self, report: WindowTimed) -> _Window:
        """Return the window of a report: a new one if the run repeats it after a restart."""
        window = self._windows.get(report.outer_step)
        if window is None or report.replica in window.arrived or report.rank in window.ranks.get(report.replica, ()):
            self._windows.pop(report.outer_step, None)
            window = self._windows[report.outer_step] = _Window()
            if len(self._windows) > KEPT_WINDOWS:
                del self._windows[next(iter(self._windows))]
        return window

    def _members(self) -> list[ReplicaRecord]:
        return [each for each in self._records if each.replica is not None and each.has_state]

    def _limits(self, times: WindowTimed) -> bool:
        return times.may_cut and bool(self._policy.max_window_factor)

    def _grace(self, usual: float) -> float:
        return max(((self._policy.max_window_factor or WINDOW_FACTOR) - 1) * usual, MIN_GRACE_SECONDS)

    def _judge(self, times: WindowTimed, usual: WindowTimed) -> None:
        record = self._records[times.replica]
        seconds = times.training_seconds
        expected = usual.training_seconds
        if record.attempt.number != times.attempt:
            return
        self._report(times, "training", seconds, expected, seconds > self._policy.straggler_factor * expected, IN_A_ROW)
        grace = self._grace(_total(usual))
        for cause, own, others in (
            ("user code", times.user_seconds, usual.user_seconds),
            ("saving", times.saving_seconds, usual.saving_seconds),
        ):
            self._report(times, cause, own, others, min(own - others, _total(times) - _total(usual)) > grace, 1)
        if not self._limits(times):
            return
        if seconds <= expected + self._grace(expected):
            record.note_usual_window()
            return
        record.note_slow_window(expected / seconds)
        if record.attempt.slow_windows >= IN_A_ROW:
            self._send(record, WindowLimit(times.outer_step + 1, expected))

    def _report(self, times: WindowTimed, cause: str, seconds: float, others: float, slow: bool, after: int) -> None:
        """Log a cause once, when it has been ``slow`` in ``after`` windows in a row."""
        count = self._in_a_row[times.replica, cause] = self._in_a_row[times.replica, cause] + 1 if slow else 0
        if count == after:
            durations = {"seconds": round(seconds, 4), "others": round(others, 4)}
            self._log(ReplicaSlow(replica=times.replica, outer_step=times.outer_step + 1, cause=cause, **durations))

    def _limit_late(self, window: _Window, usual: WindowTimed) -> None:
        limit = WindowLimit(usual.outer_step, usual.training_seconds + self._grace(usual.training_seconds))
        for record in self._members():
            if record.replica_id not in window.ranks and not record.attempt.asking:
                self._send(record, limit)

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


def _longest(reports: list[WindowTimed]) -> WindowTimed:
    """Return the first report, with each time category set to its maximum over all reports."""
    return replace(
        reports[0],
        training_seconds=max(each.training_seconds for each in reports),
        user_seconds=max(each.user_seconds for each in reports),
        saving_seconds=max(each.saving_seconds for each in reports),
    )


def _total(times: WindowTimed) -> float:
    return times.training_seconds + times.user_seconds + times.saving_seconds
