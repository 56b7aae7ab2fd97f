"""The link test and the supervision of the data network, with simulated hosts and with servers on loopback."""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
from collections import Counter
from typing import Any

import pytest

from monarch_titan.control.data_interface import CHOICE_FILE, GLOO_INTERFACE, data_address, select_gloo_interface
from monarch_titan.gpu_check.cluster import link_findings
from monarch_titan.host.probe_server import ProbeServer
from monarch_titan.launch.agents import host_network
from monarch_titan.launch.agents.ready_host import ReadyHost
from monarch_titan.launch.network.data_network import SharedNetwork, fastest
from monarch_titan.launch.network.interfaces import InterfaceAddress, NoInterface, initial_interface, is_network
from monarch_titan.launch.network.links import MAX_ROUNDS, LinkReport, LinkTest, hosts_to_exclude, rounds
from monarch_titan.launch.network.probe import MeasuredLink, ProbeAddress, measure
from monarch_titan.snapshots.connection import NONCE_BYTES

GOOD, SLOW, LATE = (
    MeasuredLink(latency=1e-4, rate=1e10),
    MeasuredLink(latency=1e-4, rate=1e9),
    MeasuredLink(latency=0.02, rate=1e10),
)
BROKEN = MeasuredLink(error="timed out")


class Fabric:
    """Answers in place of probe servers. Host N has port N, the address eth.N and a faster one, ib.N."""

    def __init__(self) -> None:
        self.bad: dict[int | tuple[int, int], MeasuredLink] = {}
        """Quality of all ib links of a host, or of one direction."""
        self.once: dict[tuple[int, int], MeasuredLink] = {}
        self.silent: set[int] = set()
        self.chosen: dict[int, str] = {}

    async def answer(self, host: int, request: str, **arguments: Any) -> Any:
        if host in self.silent:
            return None
        if request == "interfaces":
            return [(name, f"{name}.{host}", 0) for name in ("eth", "ib")]
        if request == "links":
            return [self._link(host, peer, arguments["timed"]) for peer in arguments["peers"]]
        if request == "use":
            self.chosen[host] = arguments["interface"].name
        return f"{self.chosen.get(host, 'ib')}.{host}"

    def _link(self, host: int, peer: ProbeAddress, timed: bool) -> MeasuredLink:
        name, link = peer.address.partition(".")[0], SLOW
        if name == "ib":
            link = next((self.bad[key] for key in (host, peer.port, (host, peer.port)) if key in self.bad), GOOD)
        if timed or link.error:
            return self.once.pop((host, peer.port), link)
        return MeasuredLink(local_address=f"{name}.{host}", latency=link.latency)


@pytest.fixture
def fabric(monkeypatch: pytest.MonkeyPatch) -> Fabric:
    fabric = Fabric()
    monkeypatch.setattr(
        ProbeAddress, "ask", lambda probe, request, *_, **more: fabric.answer(probe.port, request, **more)
    )
    monkeypatch.setattr(host_network, "LINK_WATCH_SECONDS", 0)
    return fabric


def hosts(count: int) -> dict[ProbeAddress, str]:
    return {ProbeAddress(f"eth.{number}", number, ""): f"node{number}" for number in range(count)}


def report_of(count: int) -> LinkReport:
    return asyncio.run(LinkTest(hosts(count)).run())


def blamed(count: int) -> list[str]:
    return [finding.subject for finding in link_findings(report_of(count), 1) if finding.wrong]


@pytest.mark.parametrize("count", [1, 2, 3, 4, 7, 31, 32, 33, 200])
def test_rounds_pair_each_host_at_most_once(count: int) -> None:
    schedule = rounds(count)
    assert len(schedule) <= MAX_ROUNDS
    assert all(len(set(itertools.chain(*pairs))) == 2 * len(pairs) for pairs in schedule)
    pairs = sorted(itertools.chain(*schedule))
    if count <= 32:
        assert pairs == list(itertools.combinations(range(count), 2))
    else:
        peers = Counter(itertools.chain(*set(pairs)))
        assert all(peers[host] >= MAX_ROUNDS - 1 for host in range(count))


@pytest.mark.parametrize("count", [3, 4, 32, 50])
@pytest.mark.parametrize("link", [SLOW, LATE, BROKEN])
def test_bad_host_is_named(fabric: Fabric, count: int, link: MeasuredLink) -> None:
    fabric.bad[1] = link
    assert blamed(count) == ["node1"]


def test_hosts_and_one_way_links_are_told_apart(fabric: Fabric) -> None:
    fabric.bad |= {1: BROKEN, 6: SLOW, (4, 2): SLOW}
    fabric.silent.add(7)
    assert blamed(8) == ["node1", "node6", "node7", "node2 - node4"]


def test_one_slow_measurement_is_no_fault(fabric: Fabric) -> None:
    fabric.bad[0], fabric.once[30, 31] = SLOW, SLOW
    assert blamed(32) == ["node0"]


def test_no_host_is_blamed_if_no_link_works(fabric: Fabric) -> None:
    fabric.bad |= dict.fromkeys(range(4), BROKEN)
    assert asyncio.run(hosts_to_exclude(hosts(3), hosts(4))) == ([], "node0 - node1: no connection (timed out)")


@pytest.mark.parametrize("bad", [0, 1])
def test_other_hosts_show_the_faulty_end_of_a_link(fabric: Fabric, bad: int) -> None:
    fabric.bad[bad] = BROKEN
    faulty, _ = asyncio.run(hosts_to_exclude(hosts(2), hosts(6)))
    assert [host.port for host in faulty] == [bad]


def supervised(option: str | None) -> tuple[host_network.HostNetwork, list[str]]:
    """Return the network of four hosts, and the list to which it adds excluded hosts."""
    unused: dict[str, Any] = {"hostname": "", "connection": None, "devices": [], "address": "", "port": 0, "start": []}
    ready = [ReadyHost(name=name, probe=probe, **unused) for probe, name in hosts(4).items()]
    excluded: list[str] = []
    return host_network.HostNetwork(option, lambda: [ready], lambda names, _: excluded.extend(names)), excluded


def test_default_choice_leaves_a_broken_network_and_returns(fabric: Fabric) -> None:
    async def scenario() -> None:
        network, excluded = supervised(None)
        await network.admit()
        network.start_watching()
        for fabric.bad, expected in (({}, "ib"), ({2: BROKEN}, "eth"), ({}, "ib")):
            while set(fabric.chosen.values()) != {expected}:
                await asyncio.sleep(0)
        assert not excluded

    asyncio.run(asyncio.wait_for(scenario(), 60))


def test_host_that_drops_off_a_given_network_is_excluded(fabric: Fabric) -> None:
    async def scenario() -> None:
        network, excluded = supervised("ib")
        network.start_watching()
        fabric.bad[2] = BROKEN
        assert (await network.hosts[2].rejected).startswith("host node2: link test: 3 of its 3 links are bad")
        assert excluded == ["node2"]

    asyncio.run(asyncio.wait_for(scenario(), 60))


@pytest.mark.parametrize("option", [None, "ib"])
def test_link_test_after_a_failure_excludes_the_bad_host(fabric: Fabric, option: str | None) -> None:
    async def scenario() -> None:
        network, excluded = supervised(option)
        fabric.bad[0] = BROKEN
        await network.admit()
        assert (await network.diagnose(network.hosts[2:], "DistBackendError"))[0].endswith("no fault found")
        assert not excluded
        cause, found = await network.diagnose(network.hosts[:2], "DistBackendError")
        assert found and "node0" in cause
        assert excluded == ["node0"]

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("rate", "megabits", "chosen"), [(50, 0, "ib"), (25, 0, "eth"), (18, 400, "ib"), (5, 400, "eth")]
)
def test_reported_speed_decides_only_between_similar_rates(rate: float, megabits: int, chosen: str) -> None:
    (host,) = hosts(1)
    ethernet = SharedNetwork("eth", {host: InterfaceAddress("eth", "", 25)}, 20)
    assert fastest([ethernet, SharedNetwork("ib", {host: InterfaceAddress("ib", "", megabits)}, rate)]).name == chosen


def test_option_names_an_interface_or_a_subnet() -> None:
    assert all(map(is_network, ["ib0", "bond0.12", "10.1.2.3/16", "fd00::/64"]))
    assert not any(map(is_network, ["", "10.1.2.3", "10.1.0.0/40", "ib0,ib1", "ib*", "a" * 16]))
    interfaces = [InterfaceAddress("eth0", "10.0.0.1", 1), InterfaceAddress("ib0", "10.1.0.1", 400)]
    for network, name in {None: "eth0", "ib0": "ib0", "10.0.0.0/16": "eth0", "10.0.0.0/8": "ib0"}.items():
        assert initial_interface(interfaces, network, "10.0.0.1").name == name
    with pytest.raises(NoInterface, match=r"got 'ib1'; this host has eth0 \(10.0.0.1\), ib0"):
        initial_interface(interfaces, "ib1", "10.0.0.1")


@pytest.mark.slow
def test_server_answers_only_requests_with_its_key() -> None:
    with ProbeServer("127.0.0.1", None) as server:
        with socket.create_connection(server.probe[:2], 60) as stranger:
            stranger.sendall(b"GET / HTTP/1.0\n")
            assert len(stranger.makefile("rb").read()) == NONCE_BYTES  # a random number, and no answer
        assert measure(server.probe._replace(key="another host's"), timed=False).error
        assert measure(server.probe, timed=False).local_address == "127.0.0.1"


@pytest.mark.parametrize("users", ["", "mine0"])
def test_ranks_follow_the_choice_unless_the_user_set_an_interface(monkeypatch: pytest.MonkeyPatch, users: str) -> None:
    monkeypatch.setenv(GLOO_INTERFACE, users)
    with ProbeServer("127.0.0.1", None) as server:
        monkeypatch.setenv(CHOICE_FILE, server.environment[CHOICE_FILE])
        assert data_address("default") == "127.0.0.1"
        asyncio.run(server.probe.ask("use", 60, interface=("ib0", "127.0.0.2", 0), reason=""))
        select_gloo_interface()
        assert (data_address("default"), os.environ[GLOO_INTERFACE]) == ("127.0.0.2", users or "ib0")
    assert data_address("default") == "default"
