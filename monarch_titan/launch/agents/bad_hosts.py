"""The hosts that a run avoids."""

from __future__ import annotations

from collections.abc import Callable

from monarch_titan.control.events import Event, HostsLeftOut


class BadHosts:
    """Hosts that failed the GPU check (faulty), or that are only suspected because replicas failed there."""

    def __init__(self, log: Callable[[Event], None]) -> None:
        self._log = log
        self.reasons: dict[str, str] = {}
        """Host name -> reason for its exclusion."""
        self._faulty: set[str] = set()

    def add(self, hosts: list[str], reason: str, *, faulty: bool = False) -> None:
        """Exclude hosts, and log those that are new."""
        if faulty:
            self._faulty.update(hosts)
        if new := [host for host in hosts if host not in self.reasons]:
            self.reasons |= dict.fromkeys(new, reason)
            self._log(HostsLeftOut(hosts=new, reason=reason))

    def remove(self, hosts: list[str]) -> None:
        """Stop excluding hosts, because they have passed the check and are in use again."""
        self._faulty.difference_update(hosts)
        for host in hosts:
            self.reasons.pop(host, None)

    def exclusions(self) -> list[tuple[str, ...]]:
        """Return the distinct lists that a job may exclude, the best first: all bad hosts, the faulty ones, none."""
        faulty = tuple(host for host in self.reasons if host in self._faulty)
        return list(dict.fromkeys([tuple(self.reasons), faulty, ()]))
