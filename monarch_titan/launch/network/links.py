"""The link test: measures pairs of hosts over the data network, and names the hosts and links that stand out."""

from __future__ import annotations

import asyncio
import itertools
import math
import statistics
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from monarch_titan.launch.network.probe import MeasuredLink, ProbeAddress, gigabits

Pair = tuple[int, int]
"""Indices of two hosts, the smaller one first."""

MAX_ROUNDS = 31
"""Enough for all pairs of 32 hosts. Among more hosts, each is tested with this many peers."""

REPEATED_ROUNDS = 4
"""Rounds in which suspect links are measured again, so that a burst of other traffic is not taken for a fault."""

SLOW = 1 / 3
"""Fraction of the median throughput below which a link is slow."""

LATE_FACTOR = 10
LATE_SECONDS = 0.002
"""A round trip is too long if it exceeds both ``LATE_FACTOR`` times the median and ``LATE_SECONDS``."""

WITNESSES = 2
"""Hosts of other replicas that help to find the faulty end of a broken link."""


def rounds(hosts: int) -> list[list[Pair]]:
    """Return the rounds of a round-robin tournament, in each of which a host has at most one peer."""
    circle = hosts - 1 + hosts % 2
    count = min(circle, MAX_ROUNDS)
    schedule = []
    for turn in (number * circle // count for number in range(count)):
        pairs = [(turn, circle), *(((turn + k) % circle, (turn - k) % circle) for k in range(1, circle // 2 + 1))]
        schedule.append([(min(pair), max(pair)) for pair in pairs if max(pair) < hosts])
    return schedule


@dataclass(slots=True)
class LinkReport:
    """The measurements of a link test, and their evaluation."""

    names: list[str]
    links: dict[Pair, MeasuredLink] = field(default_factory=dict)
    """The worse direction of each link."""
    silent: set[int] = field(default_factory=set)
    """Hosts whose agent did not answer. Their links are left out."""

    def median(self) -> MeasuredLink | None:
        """Return the median of the hosts' medians; None if no link works.

        A plain median of the links would not do: among three hosts, one bad host spoils two of the three links.
        """
        by_host: dict[int, list[MeasuredLink]] = {}
        for pair, link in self.links.items():
            for host in () if link.error else pair:
                by_host.setdefault(host, []).append(link)
        return _median([_median(links) for links in by_host.values()]) if by_host else None

    def suspects(self) -> dict[Pair, str]:
        """Describe each link that is broken or far worse than the median."""
        median = self.median() or MeasuredLink()
        found = {}
        for pair, link in sorted(self.links.items()):
            if link.error:
                found[pair] = f"no connection ({link.error})"
            elif link.rate < SLOW * median.rate:
                found[pair] = f"{gigabits(link.rate)}, while the median is {gigabits(median.rate)}"
            elif link.rate and link.latency > max(LATE_FACTOR * median.latency, LATE_SECONDS):
                found[pair] = (
                    f"a round trip of {link.latency * 1e3:.3g} ms, while the median is {median.latency * 1e3:.3g} ms"
                )
        return found

    def faults(self) -> tuple[dict[int, str], dict[Pair, str]]:
        """Describe the hosts with mostly bad links, and the remaining bad links. If all are bad, no host stands out."""
        bad = self.suspects()
        hosts = {}
        tested = Counter(itertools.chain(*self.links))
        while bad and (hosts or len(bad) < len(self.links)):
            ((host, count),) = Counter(itertools.chain(*bad)).most_common(1)
            if count < 2 or 2 * count <= tested[host]:
                break
            example = next(text for pair, text in bad.items() if host in pair)
            hosts[host] = f"{count} of its {tested[host]} links are bad: {example}"
            bad = {pair: text for pair, text in bad.items() if host not in pair}
            tested.subtract(itertools.chain(*(pair for pair in self.links if host in pair)))
        return hosts, bad

    def name(self, pair: Pair) -> str:
        return f"{self.names[pair[0]]} - {self.names[pair[1]]}"


def _median(links: list[MeasuredLink]) -> MeasuredLink:
    latency = statistics.median_low(link.latency for link in links)
    return MeasuredLink(latency=latency, rate=statistics.median_high(link.rate for link in links))


class LinkTest:
    """One test of the links between hosts, which are given with their names."""

    def __init__(self, hosts: Mapping[ProbeAddress, str]) -> None:
        self._hosts = list(hosts)
        self._report = LinkReport(list(hosts.values()))
        self._addresses: list[str] = []

    async def run(self, *, timed: bool = True) -> LinkReport:
        """Find broken links and, with ``timed``, measure the others."""
        report = self._report
        schedule = rounds(len(self._hosts))
        self._addresses = await asyncio.gather(*(host.ask("data address") for host in self._hosts))
        report.silent = {host for host, address in enumerate(self._addresses) if not address}
        # Broken links are found all at once, or each round would wait for a timeout.
        await self._measure(itertools.chain(*schedule), timed=False)
        await self._measure(report.suspects(), timed=False)
        if timed:
            broken = report.suspects()
            for pairs in schedule:
                await self._measure((pair for pair in pairs if pair not in broken), timed=True)
            suspects = report.suspects().keys() - broken.keys()
            for pairs in schedule:  # round trips without other traffic
                await self._measure(
                    (pair for pair in pairs if pair in suspects and not report.links[pair].error), timed=False
                )
            await self._repeat([pair for pair in report.suspects() if pair not in broken])
        report.links = {pair: link for pair, link in report.links.items() if report.silent.isdisjoint(pair)}
        return report

    async def _repeat(self, suspects: list[Pair]) -> None:
        counts = Counter(itertools.chain(*suspects))
        suspects = sorted(suspects, key=lambda pair: counts[pair[0]] + counts[pair[1]])  # likeliest noise first
        for _ in range(REPEATED_ROUNDS):
            pairs = []
            busy = set[int]()
            for pair in suspects:
                if busy.isdisjoint(pair):
                    pairs.append(pair)
                    busy.update(pair)
            await self._measure(pairs, timed=True)
            remaining = self._report.suspects()
            suspects = sorted((pair for pair in suspects if pair in remaining), key=pairs.__contains__)

    async def _measure(self, pairs: Iterable[Pair], *, timed: bool) -> None:
        """Measure links in both directions: in turn if ``timed``, because data would delay the acknowledgements."""
        forward = list(pairs)
        backward = [(second, first) for first, second in forward]
        results: dict[tuple[int, int], MeasuredLink] = {}
        for directions in (forward, backward) if timed else (forward + backward,):
            peers: dict[int, list[int]] = {}
            for host, peer in directions:
                if self._report.silent.isdisjoint((host, peer)):
                    peers.setdefault(host, []).append(peer)
            for links in await asyncio.gather(*(self._ask(*each, timed=timed) for each in peers.items())):
                results |= links
        for pair, reverse in zip(forward, backward, strict=True):
            if pair in results and reverse in results:
                one = results[pair]
                other = results[reverse]
                earlier = self._report.links.get(pair, MeasuredLink())
                # Other traffic only makes a link look worse, so the best measurement counts.
                latency = min(one.latency, other.latency, earlier.latency or math.inf)
                rate = max(min(one.rate, other.rate), earlier.rate)
                self._report.links[pair] = MeasuredLink(error=one.error or other.error, latency=latency, rate=rate)

    async def _ask(self, host: int, peers: list[int], *, timed: bool) -> dict[tuple[int, int], MeasuredLink]:
        targets = [self._hosts[peer].at(self._addresses[peer]) for peer in peers]
        if (links := await self._hosts[host].links(targets, timed=timed)) is None:
            self._report.silent.add(host)
            return {}
        return {(host, peer): link for peer, link in zip(peers, links, strict=True)}


async def ring_is_broken(hosts: list[ProbeAddress]) -> bool:
    """Return whether a host cannot reach its neighbour over a data network other than the controller's network."""
    addresses = await asyncio.gather(*(host.ask("data address") for host in hosts))
    ring = [(host, host.at(address)) for host, address in zip(hosts, addresses, strict=True) if address]
    if all(host == data for host, data in ring):
        return False
    answers = await asyncio.gather(*(host.links([ring[index - 1][1]]) for index, (host, _) in enumerate(ring)))
    return any(links[0].error for links in answers if links)


async def hosts_to_exclude(
    members: Mapping[ProbeAddress, str], run: Mapping[ProbeAddress, str]
) -> tuple[list[ProbeAddress], str]:
    """Test the links of a replica that failed to form its group. Return the hosts at fault, and the result in words.

    Args:
        members: the replica's hosts, with their names.
        run: all hosts of the run.
    """
    report = await LinkTest(members).run()
    witnesses = dict([each for each in run.items() if each[0] not in members][:WITNESSES])
    if witnesses and not report.faults()[0] and any(link.error for link in report.links.values()):
        report = await LinkTest({**members, **witnesses}).run(timed=False)  # the witnesses are training
    hosts, links = report.faults()
    if faulty := [host for host in hosts if host < len(members)]:
        result = "; ".join(f"host {report.names[host]}: {hosts[host]}" for host in faulty)
        return [list(members)[host] for host in faulty], result
    if own := [pair for pair in links if pair[1] < len(members)]:
        worst = max(own, key=lambda pair: bool(report.links[pair].error))
        # Leaving out either end avoids a broken link. If no link works, other hosts would not help.
        avoidable = report.links[worst].error and report.median() is not None
        return [list(members)[worst[1]]] if avoidable else [], f"{report.name(worst)}: {links[worst]}"
    silent = ", ".join(report.names[host] for host in sorted(report.silent))
    return [], f"no answer from {silent}" if silent else "no fault found"
