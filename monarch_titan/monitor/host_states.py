"""The state of each host of one start, and the reason for it."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace

from monarch_titan.control import events
from monarch_titan.monitor.formats import first_line, spaced
from monarch_titan.runtime.plurals import plural

STATES = ("lent", "free", "checking", "bad", "down")
UNUSABLE = ("bad", "down")


@dataclass(frozen=True, kw_only=True, slots=True)
class HostState:
    """The fields of a host's newest ``HostsChanged``."""

    name: str
    state: str
    since: float
    """Epoch seconds when it entered this state."""
    owner: str = ""
    reason: str = ""
    failures: int = 0
    paid: int = 0

    @property
    def is_unusable(self) -> bool:
        return self.state in UNUSABLE

    def __str__(self) -> str:
        owner = f" to {spaced(self.owner)}" if self.owner and self.state == "lent" else ""
        failures = f" ({plural(self.failures, 'failure')})" if self.failures else ""
        reason = f": {self.reason}" if self.reason else ""
        return f"{self.name} is {self.state}{owner}{failures}{reason}"


class HostStates:
    """Folds events into the hosts' states. A healthy host is forgotten when it is released."""

    def __init__(self) -> None:
        self.by_name: dict[str, HostState] = {}
        self.paid: Counter[str] = Counter()
        """State -> hosts in it that the run pays for."""
        self.is_complete = False
        """False in a local run, and in older files, which tell only the bad hosts."""

    def __call__(self, event: events.Event) -> None:
        match event:
            case events.HostsChanged():
                self.is_complete = True
                for name in event.hosts:
                    self._change(name, event)
            case events.HostsLeftOut() if not self.is_complete:
                reason = first_line(event.reason)
                for name in event.hosts:
                    self.by_name[name] = HostState(name=name, state="bad", since=event.time, reason=reason)
            case events.HostsLent() if not self.is_complete:
                for name in event.hosts:
                    self.by_name.pop(name, None)

    def _change(self, name: str, event: events.HostsChanged) -> None:
        old = self.by_name.pop(name, None) or HostState(name=name, state="released", since=event.time)
        self.paid[old.state] -= old.paid
        new = HostState(
            name=name,
            state=event.state,
            since=old.since if old.state == event.state else event.time,
            owner=event.owner,
            reason=first_line(event.reason),
            failures=event.failures,
            paid=0 if event.state == "released" else event.paid,
        )
        if old.is_unusable and new.state == "checking":  # or each failed check would be a return and a new fault
            new = replace(old, paid=new.paid)
        elif old.is_unusable and new.state == "released":
            new = replace(new, reason=f"it was {old.state}" + (f": {old.reason}" if old.reason else ""))
        elif new.state == "released" and not new.failures:
            return
        self.by_name[name] = new
        self.paid[new.state] += new.paid

    def state_of(self, name: str) -> str:
        return self.by_name[name].state if name in self.by_name else "released"

    def counts(self) -> dict[str, int]:
        """Return the number of hosts in each of ``STATES``."""
        counts = Counter(host.state for host in self.by_name.values())
        return {state: counts[state] for state in STATES}

    def troubled(self) -> list[HostState]:
        """Return the bad and down hosts, newest first, and then the others that have failed, most failures first."""
        hosts = self.by_name.values()
        unusable = [host for host in hosts if host.is_unusable]
        others = [host for host in hosts if not host.is_unusable and (host.failures or host.state == "released")]
        return sorted(unusable, key=lambda host: -host.since) + sorted(others, key=lambda host: -host.failures)

    @property
    def headline(self) -> str:
        """Such as ``Hosts: 128 lent, 3 free, 1 down``; empty if there are none."""
        counts = ", ".join(f"{count:,} {state}" for state, count in self.counts().items() if count)
        return f"Hosts: {counts}" if counts else ""
