"""The controller's supervision of the network between a run's hosts. Heartbeats cover only the controller's network."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterable

from monarch_titan.launch.agents.ready_host import ReadyHost
from monarch_titan.launch.network.data_network import DataNetwork
from monarch_titan.launch.network.links import LinkTest, hosts_to_exclude, ring_is_broken
from monarch_titan.launch.network.probe import ProbeAddress
from monarch_titan.runtime.timeouts import LINK_WATCH_SECONDS

CHOICE_INTERVALS = 30
"""Intervals of the watch after which the choice is repeated, so that a repaired network is used again."""


def probes(hosts: Iterable[ReadyHost]) -> dict[ProbeAddress, str]:
    """Return the probe servers of hosts, with the hosts' names."""
    return {host.probe: host.name for host in hosts}


class HostNetwork:
    """Keeps a run on a data network that works, and excludes hosts with bad links.

    Args:
        option: the value of ``monarch.network``.
        by_owner: returns the hosts that are ready, with one list for each replica or spare.
        exclude: excludes hosts from future jobs, for a reason.
    """

    def __init__(
        self,
        option: str | None,
        by_owner: Callable[[], list[list[ReadyHost]]],
        exclude: Callable[[list[str], str], None],
    ) -> None:
        self.option = option
        self.by_owner = by_owner
        self._exclude = exclude
        self.choice = DataNetwork()

    @property
    def hosts(self) -> list[ReadyHost]:
        """All hosts that are ready."""
        return [host for hosts in self.by_owner() for host in hosts]

    async def admit(self) -> None:
        """If hosts have joined, choose the data network again."""
        if self.option is None:
            await self.choice.choose(lambda: probes(self.hosts))

    def start_watching(self) -> None:
        """Watch for a host that drops off the data network, which would fail every exchange."""
        self._watching = asyncio.create_task(self._watch())

    def stop_watching(self) -> None:
        self._watching.cancel()

    async def _watch(self) -> None:
        for interval in itertools.count(1):
            await asyncio.sleep(LINK_WATCH_SECONDS)
            broken = await ring_is_broken(list(probes(self.hosts)))
            if self.option is None and (broken or interval % CHOICE_INTERVALS == 0):
                await self.choice.choose(lambda: probes(self.hosts), again=True)
            elif broken:
                hosts = probes(self.hosts)
                faulty, _ = (await LinkTest(hosts).run(timed=False)).faults()
                if len(faulty) == 1:  # several at once point to a switch
                    ((index, text),) = faulty.items()
                    self._reject(list(hosts)[index], f"link test: {text}")

    async def diagnose(self, members: list[ReadyHost], cause: str) -> tuple[str, bool]:
        """Test the links of a replica that failed before it trained, in a way that a bad link can explain.

        Returns the cause with the result, and whether a host was excluded.
        """
        if len(probes(members)) < 2:
            return cause, False
        faulty, result = await hosts_to_exclude(probes(members), probes(self.hosts))
        # The default choice avoids a network that misses a host, but NCCL still uses it.
        unreached = [host for host in probes(members) if host in self.choice.unreached]
        if not faulty and 0 < 2 * len(unreached) <= len(members):
            faulty = unreached
            result = self.choice.obstacle
        if faulty:
            self._exclude([probes(members)[host] for host in faulty], f"link test: {result}")
        return f"{cause}; link test: {result}", bool(faulty)

    def _reject(self, faulty: ProbeAddress, reason: str) -> None:
        for host in self.hosts:
            if host.probe == faulty and not host.rejected.done():
                self._exclude([host.name], reason)
                host.rejected.set_result(f"host {host.name}: {reason}")
