"""The default choice of the data network: the fastest network that connects all hosts of a run.

One host is the reference. The others connect to each of its addresses, and their routes show which of their own
interfaces is on that network, so neither names nor subnets have to match. The choice is repeated when hosts join.

It must have the IP version of the control network. A user's ``NCCL_SOCKET_IFNAME`` or ``GLOO_SOCKET_IFNAME`` applies to
that library, but not to healing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import NamedTuple

from monarch_titan.launch.network.interfaces import InterfaceAddress, initial_interface
from monarch_titan.launch.network.probe import ProbeAddress, gigabits

logger = logging.getLogger(__name__)

SIMILAR = 0.5
"""Networks that reach this fraction of the best throughput count as equal: a short measurement is noisy, and on fast
networks it is limited by the CPU. Among those, the speed that the driver reports decides."""


class SharedNetwork(NamedTuple):
    """A network that connects the reference host with at least one other host."""

    name: str
    """Name of the reference host's interface."""
    members: dict[ProbeAddress, InterfaceAddress]
    rate: float
    """Throughput between two of its hosts, in bits per second."""


def fastest(networks: list[SharedNetwork]) -> SharedNetwork:
    """Return the fastest network, and the first of equally fast ones."""
    best = max(network.rate for network in networks)
    similar = [network for network in networks if network.rate >= SIMILAR * best]
    return max(similar, key=lambda network: min(each.megabits for each in network.members.values()))


class DataNetwork:
    """Chooses the data interfaces of a run's hosts."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._settled: set[ProbeAddress] = set()
        self._rates: dict[ProbeAddress, float] = {}
        """Throughput from each address of a reference host. It is measured once, because training disturbs it."""
        self.obstacle = ""
        """The reason why a faster network is not used, if there is one."""
        self.unreached: set[ProbeAddress] = set()
        """The hosts that this faster network does not reach."""
        self.summary = ""
        """The chosen interfaces, and the reason."""

    async def choose(self, current: Callable[[], Mapping[ProbeAddress, str]], *, again: bool = False) -> None:
        """Select the interface of each host that answers.

        Args:
            current: returns the run's hosts with their names.
            again: choose even if no host has joined since the last choice.
        """
        async with self._lock:
            hosts = current()
            if hosts.keys() <= self._settled and not again:
                return
            answers = await asyncio.gather(*(host.ask("interfaces") for host in hosts))
            interfaces = {
                host: [InterfaceAddress(*each) for each in answer]
                for host, answer in zip(hosts, answers, strict=True)
                if answer
            }
            unreached = self.unreached
            choice, reason = await self._decide(interfaces, hosts)
            await asyncio.gather(*(host.ask("use", interface=each, reason=reason) for host, each in choice.items()))
            self._settled = set(hosts)
            self.summary = ", ".join([*sorted({each.name for each in choice.values()}), reason])
            if self.unreached - unreached:
                logger.warning("data network: %s", self.summary)

    async def _decide(
        self, interfaces: dict[ProbeAddress, list[InterfaceAddress]], names: Mapping[ProbeAddress, str]
    ) -> tuple[dict[ProbeAddress, InterfaceAddress], str]:
        self.obstacle = ""
        self.unreached = set()
        control = {host: initial_interface(own, None, host.address) for host, own in interfaces.items()}
        if all(len(own) == 1 for own in interfaces.values()):
            return control, "the only interface that is up"
        if len(interfaces) == 1:
            return control, "the route to the controller, until another host joins"
        networks = await self._networks(interfaces)
        # A host that no network reaches is failing, and must not move the others to a slow network.
        connected = {host for network in networks for host in network.members}
        if not (complete := [network for network in networks if network.members.keys() == connected]):
            return control, "the route to the controller: no other network connects all hosts"
        chosen = fastest(complete)
        partial = [network for network in networks if network not in complete]
        if (better := fastest([chosen, *partial])) is not chosen:
            self.unreached = connected - better.members.keys()
            missing = ", ".join(sorted(names[host] for host in self.unreached))
            self.obstacle = f"{better.name} ({gigabits(better.rate)}) is not used, because it does not reach {missing}"
        rates = ", ".join(f"{network.name} {gigabits(network.rate)}" for network in complete)
        reason = f"the fastest that reaches all hosts ({rates})"
        return control | chosen.members, f"{reason}; {self.obstacle}" if self.obstacle else reason

    async def _networks(self, interfaces: dict[ProbeAddress, list[InterfaceAddress]]) -> list[SharedNetwork]:
        """Return the networks of the host with the most interfaces, starting with that of the controller."""
        first, second, *_ = sorted(interfaces, key=lambda host: -len(interfaces[host]))
        candidates = sorted(interfaces[first], key=lambda each: each.address != first.address)
        networks = await self._networks_of(first, candidates, interfaces)
        # The reference itself may be the host that a network does not reach.
        known = [network.members.get(second) for network in networks]
        if len(interfaces) > 2 and (candidates := [each for each in interfaces[second] if each not in known]):
            networks += await self._networks_of(second, candidates, interfaces)
        return networks

    async def _networks_of(
        self,
        reference: ProbeAddress,
        candidates: list[InterfaceAddress],
        interfaces: dict[ProbeAddress, list[InterfaceAddress]],
    ) -> list[SharedNetwork]:
        others = [host for host in interfaces if host != reference]
        routes = await asyncio.gather(*(_routes(host, interfaces[host], reference, candidates) for host in others))
        networks = []
        for candidate in candidates:
            members = {host: own[candidate] for host, own in zip(others, routes, strict=True) if candidate in own}
            if members:
                rate = await self._rate(reference.at(candidate.address), next(iter(members)))
                networks.append(SharedNetwork(candidate.name, {reference: candidate, **members}, rate))
        return networks

    async def _rate(self, source: ProbeAddress, host: ProbeAddress) -> float:
        if not self._rates.get(source):
            links = await host.links([source], timed=True)
            self._rates[source] = links[0].rate if links else 0.0
        return self._rates[source]


async def _routes(
    host: ProbeAddress, own: list[InterfaceAddress], reference: ProbeAddress, candidates: list[InterfaceAddress]
) -> dict[InterfaceAddress, InterfaceAddress]:
    """Map interfaces of the reference host to those of another host, where each can connect to the other."""
    by_address = {each.address: each for each in own}
    outward = await host.links([reference.at(each.address) for each in candidates]) or []
    routes = {
        candidate: by_address[link.local_address]
        for candidate, link in zip(candidates, outward, strict=False)
        if link.local_address in by_address
    }
    back = await reference.links([host.at(each.address) for each in routes.values()]) or []
    # Linux answers for all its addresses on any interface. Only the route back shows which one carries the data.
    sources = {each.address: each.name for each in candidates}
    return {
        candidate: interface
        for (candidate, interface), link in zip(routes.items(), back, strict=False)
        if sources.get(link.local_address) == candidate.name
    }
