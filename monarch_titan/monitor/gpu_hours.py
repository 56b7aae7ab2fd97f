"""Books each paid GPU second of one start to one cause.

The time of a running replica is booked when its window ends, because only then is it known whether its training has
reached the model. The time of all other hosts is booked as it passes, and so is that of replicas during an outage.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from monarch_titan.control import events
from monarch_titan.monitor.host_states import HostStates
from monarch_titan.monitor.hour_shares import GpuTimeUse
from monarch_titan.monitor.outliers import DISCARDING
from monarch_titan.monitor.step_totals import StepTotals

MICROSECONDS = 10**6


@dataclass(kw_only=True, slots=True)
class _Window:
    """The time of a running replica that is not booked yet. Its moments are those of ``GpuHours._clock``."""

    began: float
    rest: GpuTimeUse = GpuTimeUse.STARTS
    """The cause of the time that no event explains."""
    training_began: float = math.inf
    first_step: int = 0
    """The step after which its training began."""
    logged_step: int = 0
    step_seconds: float = 0.0
    waited: float = 0.0
    paused: float = 0.0
    """Seconds for checkpoints."""
    restored: float = 0.0
    """Seconds of lost work that a copy has brought back. They become useful if the window commits."""
    lost: float = 0.0
    """Seconds that were booked as lost work when the replica failed."""
    is_discarded: bool = False

    def seconds_up_to(self, step: int) -> float:
        return self.step_seconds * max(0, step - self.first_step)


class GpuHours:
    """Folds the events of one start into GPU seconds. ``hosts`` must receive each event afterwards."""

    def __init__(self, started: events.RunStarted | None, hosts: HostStates) -> None:
        self.outage: events.OutageBegan | None = None
        """The current outage, if there is one."""
        self._hosts = hosts
        self._ranks = started.ranks_per_replica if started else 0
        self._has_outer_steps = started is None or started.method != "none"
        self._hosts_per_replica = 0
        self._replica_seconds = dict.fromkeys(GpuTimeUse, 0.0)
        self._host_seconds = dict.fromkeys(GpuTimeUse, 0.0)
        """Separate from ``_replica_seconds``, because the hosts per replica are unknown until the first are lent."""
        self._useful = StepTotals()
        """Useful time by step, in microseconds summed over the replicas."""
        self._windows: dict[int, _Window] = {}
        self._failed: dict[int, _Window] = {}
        self._spares: set[int] = set()
        self._launching = set(range(started.num_replicas if started else 0))
        """Replicas that have GPUs but no processes. Used only without a table of hosts."""
        self._booked_until = started.time if started else math.inf
        self._past_outage_seconds = 0.0
        self._highest_step = 0
        self._ended = False
        self._kept_hosts = 0
        self._kept_until = 0.0

    def seconds(self, *, now: float = 0.0, up_to_step: int | None = None) -> dict[GpuTimeUse, float]:
        """Return the GPU seconds of each cause until ``now``. Training after ``up_to_step`` counts as lost."""
        replicas = dict(self._replica_seconds)
        hosts = dict(self._host_seconds)
        self._add_idle(now, replicas, hosts)
        if up_to_step is not None:
            self._undo(up_to_step, replicas)
        return {cause: self._ranks * (replicas[cause] + self._as_replicas(hosts[cause])) for cause in GpuTimeUse}

    def __call__(self, event: events.Event) -> None:
        if self.outage is not None and self.ends_outage(event):
            end = max(self._booked_until, event.time - getattr(event, "training_seconds", 0.0))
            self._advance(end)
            self._past_outage_seconds += max(0.0, end - self.outage.time)
            self.outage = None
        match event:
            case events.Step():
                self._add_step(event)
            case events.OuterStep():
                self._add_outer_step(event)
            case events.Quorum(healing=True) if event.replica in self._windows:
                self._windows[event.replica].rest = GpuTimeUse.STARTS
            case events.Quorum() | events.Metrics() | events.ReplicaState():
                pass  # frequent, and without effect
            case _:
                if isinstance(event, events.HostsAwaited | events.HostsLent | events.HostsChanged):
                    self._launching.clear()  # they were in a queue, which is not paid for
                self._advance(event.time)
                self._apply(event)

    def ends_outage(self, event: events.Event) -> bool:
        """Return whether an event shows progress. During an outage, replicas may repeat a step and fail again."""
        if isinstance(event, events.Step):
            return not self._has_outer_steps and event.step > self._highest_step
        return isinstance(event, events.OuterStep) and event.committed

    def end(self, time: float, *, next_start: float = 0.0) -> None:
        """Book the open windows, and the wait of kept jobs for the next start."""
        self._advance(time)
        for replica in list(self._windows):
            self._stop(replica, time)
        self._host_seconds[GpuTimeUse.STARTS] += self._kept_hosts * max(0.0, min(next_start, self._kept_until) - time)
        self._ended = True
        self.outage = None

    def _apply(self, event: events.Event) -> None:
        match event:
            case events.HostsLent():
                self._hosts_per_replica = len(event.hosts)
            case events.Resumed():
                self._useful.start = event.step
            case events.ReplicaStarted():
                self._stop(event.replica, event.time)
                self._windows[event.replica] = _Window(began=self._clock(event.time))
                self._continue_from(event.replica, self._useful.start)
                if event.spare is not None:
                    self._spares.discard(event.spare)
            case events.SourceUsed() if event.replica in self._windows:
                self._windows[event.replica].restored = 0.0
                self._continue_from(event.replica, event.step)
            case events.ReplicaRejoined() if event.replica in self._windows:
                self._continue_from(event.replica, event.step)
            case events.CopyRestored() if event.replica in self._windows and event.replica in self._failed:
                failed = self._failed[event.replica]
                kept = min(failed.lost, failed.seconds_up_to(event.step))
                self._windows[event.replica].restored = failed.restored + kept
            case events.OutlierFound() if event.action in DISCARDING and event.replica in self._windows:
                self._windows[event.replica].is_discarded = True
            case events.CheckpointSaved() if event.replica in self._windows:
                self._windows[event.replica].paused += event.paused_seconds
            case events.ReplicaFinished() if event.replica in self._windows:
                self._finish(event)
            case events.ReplicaFailed():
                self._stop(event.replica, event.time)
                self._launching.add(event.replica)
            case events.ReplicaLeft() | events.ReplicaLost():
                self._stop(event.replica, event.time)
            case events.Scaled():
                self._launching &= set(range(event.to_replicas))
            case events.Restarted():
                self._undo(event.step, self._replica_seconds)
                self._useful.forget_after(event.step)
                for replica in event.stopped:
                    self._stop(replica, event.time)
                    self._launching.add(replica)
            case events.SpareStarted():
                self._spares.add(event.spare)
            case events.SpareFailed() | events.SpareLeft():
                self._spares.discard(event.spare)
            case events.OutageBegan() if self.outage is None:
                self.outage = event
            case events.JobsKept():
                self._kept_hosts = self._hosts.paid.total()
                self._kept_until = event.time + event.seconds
            case events.RunFinished():
                self.end(event.time)

    # Time that is booked as it passes ---------------------------------------------------------------------------------

    def _advance(self, time: float) -> None:
        self._add_idle(time, self._replica_seconds, self._host_seconds)
        self._booked_until = max(self._booked_until, time)

    def _add_idle(self, time: float, replicas: dict[GpuTimeUse, float], hosts: dict[GpuTimeUse, float]) -> None:
        """Add the seconds since the last booking that belong to no window."""
        passed = 0.0 if self._ended else max(0.0, time - self._booked_until)
        paid = self._hosts.paid
        hosts[GpuTimeUse.FREE_HOSTS] += passed * paid["free"]
        hosts[GpuTimeUse.BAD_HOSTS] += passed * (paid["bad"] + paid["down"])
        hosts[GpuTimeUse.STARTS] += passed * paid["checking"]
        replicas[GpuTimeUse.SPARES] += passed * len(self._spares)
        if self._hosts.is_complete:
            launching = max(0.0, self._as_replicas(paid["lent"]) - len(self._windows) - len(self._spares))
        else:
            launching = len(self._launching)
        if self.outage is None:
            replicas[GpuTimeUse.STARTS] += passed * launching
        else:
            replicas[GpuTimeUse.OUTAGES] += passed * (launching + len(self._windows))

    def _as_replicas(self, hosts: float) -> float:
        return hosts / self._hosts_per_replica if self._hosts_per_replica else 0.0

    # Windows ----------------------------------------------------------------------------------------------------------

    def _clock(self, time: float) -> float:
        """Convert an epoch time to a clock that stands still during outages."""
        return (time if self.outage is None else min(time, self.outage.time)) - self._past_outage_seconds

    def _continue_from(self, replica: int, step: int) -> None:
        self._windows[replica].first_step = step
        self._windows[replica].logged_step = step

    def _add_step(self, event: events.Step) -> None:
        self._highest_step = max(self._highest_step, event.step)
        if (window := self._windows.get(event.replica)) is None:
            return
        window.training_began = min(window.training_began, self._clock(event.time) - event.seconds)
        window.step_seconds = event.seconds / max(1, event.step - window.logged_step)
        window.logged_step = event.step
        if not self._has_outer_steps:
            self._commit(event, event.seconds - window.paused, synced=window.paused)

    def _add_outer_step(self, event: events.OuterStep) -> None:
        self._has_outer_steps = True
        if (window := self._windows.get(event.replica)) is None:
            return
        window.waited += event.waiting_seconds
        if event.committed:
            self._commit(event, event.training_seconds, synced=event.seconds, is_useful=event.contributed)
        else:
            window.waited += event.seconds

    def _finish(self, event: events.ReplicaFinished) -> None:
        window = self._windows[event.replica]
        self._commit(event, window.seconds_up_to(event.step))  # the last steps may be in no event
        window.rest = GpuTimeUse.WAITING
        if all(each.rest is GpuTimeUse.WAITING for each in self._windows.values()):
            for each in self._windows.values():
                self._book(each, event.time, GpuTimeUse.WAITING)
                each.training_began = math.inf  # so that the shutdown counts like a start

    def _commit(
        self,
        event: events.Step | events.OuterStep | events.ReplicaFinished,
        trained: float,
        *,
        synced: float = 0.0,
        is_useful: bool = True,
    ) -> None:
        """Book the window that ends with this event, and begin the next."""
        window = self._windows[event.replica]
        is_useful = is_useful and not window.is_discarded
        trained = self._book(window, event.time, GpuTimeUse.USEFUL if is_useful else GpuTimeUse.LOST_WORK, trained)
        self._book(window, event.time, GpuTimeUse.WAITING, window.waited)
        self._book(window, event.time, GpuTimeUse.SYNC_AND_SAVING, synced)
        self._book(window, event.time, window.rest)
        if is_useful:
            _move(self._replica_seconds, window.restored, GpuTimeUse.LOST_WORK, GpuTimeUse.USEFUL)
            self._useful.add(event.step, round((trained + window.restored) * MICROSECONDS))
        self._failed.pop(event.replica, None)
        if window.rest is GpuTimeUse.STARTS:
            window.rest = GpuTimeUse.SYNC_AND_SAVING
        window.training_began = window.began
        window.first_step = event.step
        window.logged_step = min(window.logged_step, event.step)
        window.is_discarded = False
        window.waited = window.paused = window.restored = 0.0

    def _stop(self, replica: int, time: float) -> None:
        """Book the window of a replica whose processes are gone."""
        self._launching.discard(replica)
        if (window := self._windows.pop(replica, None)) is None:
            return
        self._book(window, time, GpuTimeUse.STARTS, window.training_began - window.began)
        self._book(window, time, GpuTimeUse.WAITING, math.inf if window.rest is GpuTimeUse.WAITING else window.waited)
        window.lost = self._book(window, time, GpuTimeUse.LOST_WORK)
        if window.lost:
            self._failed[replica] = window

    def _book(self, window: _Window, time: float, cause: GpuTimeUse, limit: float = math.inf) -> float:
        """Book up to ``limit`` of a window's unbooked seconds before ``time`` to ``cause``, and return the amount."""
        seconds = max(0.0, min(limit, self._clock(time) - window.began))
        window.began += seconds
        self._replica_seconds[cause] += seconds
        return seconds

    def _undo(self, step: int, replicas: dict[GpuTimeUse, float]) -> None:
        _move(replicas, self._useful.after(step) / MICROSECONDS, GpuTimeUse.USEFUL, GpuTimeUse.LOST_WORK)


def _move(seconds: dict[GpuTimeUse, float], amount: float, source: GpuTimeUse, target: GpuTimeUse) -> None:
    amount = min(amount, seconds[source])
    seconds[source] -= amount
    seconds[target] += amount
