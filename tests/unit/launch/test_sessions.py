"""Sessions between hosts and the controller over a simulated network, in virtual time."""

import asyncio

import pytest

from monarch_titan.control.events import ControllerCutOff, ControllerReconnected
from monarch_titan.launch.agents import host_watch, leases, session
from monarch_titan.launch.agents.agent_connection import AgentConnection, ConnectionLost
from monarch_titan.launch.agents.host_watch import HostSession, HostWatch
from monarch_titan.launch.agents.leases import SessionLease
from monarch_titan.launch.agents.session import DISMISSED, AgentSession
from monarch_titan.runtime.timeouts import CONNECT_SECONDS, LEASE_SECONDS, PROBE_SECONDS, REJOIN_SECONDS
from tests.simulators.histories.clock import VirtualTime, now

TIMEOUT, SAVE_SECONDS = 100, 90


class Writer:
    """One direction of a connection. After dropping data it delivers nothing, like TCP with a long back-off."""

    def __init__(self, host, reader):
        self.host, self.reader, self.closed, self.stuck = host, reader, False, False

    def write(self, data):
        self.stuck |= not self.host.up
        if not self.stuck:
            self.reader.feed_data(data)

    def is_closing(self):
        return self.closed

    def close(self):
        self.closed = True
        if self.host.up and not self.stuck:
            self.reader.feed_eof()


class Host:
    """Both ends of a session, and the link between them."""

    token = ""

    def __init__(self, watch, folder, name):
        self.watch, self.lease = watch, SessionLease(folder, name)
        self.up, self.refuses, self.saved_at = True, False, None
        self.orders, self.reports = [], []
        near, far = self.connections()
        self.controller = HostSession(near, watch, name=name, lease=SessionLease(folder, name), worker=(self, 0))
        self.agent = AgentSession(far, self, name=name, lease=self.lease, timeout=TIMEOUT, save=self.save)
        self.lost = asyncio.create_task(collect(self.controller, self.reports))
        self.stopped = asyncio.create_task(self.work())

    async def work(self):
        with self.lease.held():
            return await collect(self.agent, self.orders)

    def connections(self):
        one, other = asyncio.StreamReader(), asyncio.StreamReader()
        return AgentConnection(one, Writer(self, other)), AgentConnection(other, Writer(self, one))

    async def connect(self):
        if self.refuses:
            raise ConnectionRefusedError
        if not self.up:
            await asyncio.sleep(CONNECT_SECONDS)
            raise TimeoutError
        near, far = self.connections()
        self.accepting = asyncio.create_task(self.accept(near))
        return far

    async def accept(self, connection):
        hello = await connection.receive()
        if not self.watch.resume(connection, hello["resume"], hello["received"]):
            connection.close()

    async def probe(self, _):
        if self.up:
            return ConnectionRefusedError() if self.stopped.done() else None
        await asyncio.sleep(PROBE_SECONDS)
        return TimeoutError()

    async def save(self, _):
        self.saved_at = now()
        for _ in range(SAVE_SECONDS):
            assert self.lease.renew(), "the lease was revoked during the checkpoint"
            await asyncio.sleep(1)

    def lose_power(self):
        self.up, self.lease.revoke = False, lambda: None
        self.agent.close()


async def collect(end, messages):
    try:
        while True:
            messages.append(await end.receive())
    except ConnectionLost as lost:
        end.close()
        return str(lost)


@pytest.fixture
def events():
    return []


@pytest.fixture
def play(tmp_path, monkeypatch, events):
    async def inline(call):
        return call()

    for module in (leases, session):
        monkeypatch.setattr(module, "run_in_thread", inline)
    monkeypatch.setattr(host_watch, "probe", Host.probe)
    (tmp_path / "hosts").mkdir()

    async def run(scenario, count):
        watch, hosts = HostWatch(TIMEOUT, events.append), []
        for number in range(count):
            hosts.append(Host(watch, tmp_path, f"host{number}"))
            await asyncio.sleep(0.23)  # heartbeats are out of phase
        await asyncio.sleep(2)
        await asyncio.wait_for(scenario(hosts), 10 * TIMEOUT)

    with asyncio.Runner(loop_factory=VirtualTime) as runner:
        yield lambda scenario, count=3: runner.run(run(scenario, count))


def set_links(hosts, *, up):
    for host in hosts:
        host.up = up


async def timed(task):
    began = now()
    return await task, now() - began


@pytest.mark.parametrize("seconds", [1.2, 4, 7, TIMEOUT - 10])
@pytest.mark.parametrize(("count", "cut"), [(1, 1), (2, 2), (3, 3), (3, 2)])
def test_cut_loses_no_host_and_no_message(play, events, count, cut, seconds):
    async def scenario(hosts):
        for number, up in enumerate((True, False, True)):
            set_links(hosts[:cut], up=up)
            for host in hosts:
                host.agent.send(number=number)
                host.controller.send(number=number)
            await asyncio.sleep(20 if up else seconds)
        for host in hosts:
            assert host.orders == host.reports == [{"number": number} for number in range(3)]
            assert not (host.lost.done() or host.stopped.done() or host.saved_at)

    play(scenario, count)
    assert seconds < 7 or [type(event) for event in events] == [ControllerCutOff, ControllerReconnected]


@pytest.mark.parametrize("count", [2, 3, 8])
def test_one_unreachable_host_is_lost_at_once_and_stops_without_saving(play, events, count):
    async def scenario(hosts):
        hosts[0].up = False
        cause, seconds = await timed(hosts[0].lost)
        assert cause == "it cannot be reached" and seconds < 2
        assert await hosts[0].stopped == DISMISSED and not hosts[0].saved_at
        assert not any(host.lost.done() for host in hosts[1:])

    play(scenario, count)
    assert events == []


def test_stopped_job_does_not_wait_for_the_timeout_before_it_saves(play):
    async def scenario(hosts):
        set_links(hosts, up=False)
        began = now()
        hosts[0].agent.shorten_timeout()
        await asyncio.sleep(2 * REJOIN_SECONDS)
        assert hosts[0].saved_at > began + REJOIN_SECONDS - 1 and not hosts[1].saved_at

    play(scenario)


def test_stopped_job_that_the_controller_has_given_up_does_not_end_the_run(play):
    async def scenario(hosts):
        hosts[0].up = False
        hosts[0].agent.shorten_timeout()
        assert await hosts[0].stopped == DISMISSED and not hosts[0].saved_at

    play(scenario)


@pytest.mark.parametrize(("count", "dead"), [(1, 1), (3, 2)])
def test_dead_hosts_without_enough_witnesses_are_lost_when_their_leases_expire(play, count, dead):
    async def scenario(hosts):
        for host in hosts[:dead]:
            host.lose_power()
        _, seconds = await timed(asyncio.gather(*(host.lost for host in hosts[:dead])))
        assert LEASE_SECONDS < seconds < 2 * LEASE_SECONDS

    play(scenario, count)


def test_host_that_died_during_a_cut_is_lost_soon_after_it(play):
    async def scenario(hosts):
        set_links(hosts, up=False)
        hosts[0].lose_power()
        await asyncio.sleep(50)
        set_links(hosts[1:], up=True)
        _, seconds = await timed(hosts[0].lost)
        assert REJOIN_SECONDS < seconds < 3 * REJOIN_SECONDS

    play(scenario)


def test_exit_of_the_only_agent_is_noticed_at_once(play):
    async def scenario(hosts):
        hosts[0].agent.close()
        cause, seconds = await timed(hosts[0].lost)
        assert cause == "connection lost" and seconds < 1

    play(scenario, 1)


@pytest.mark.parametrize("returns", [False, True])
@pytest.mark.parametrize("firewall", [False, True])
def test_hosts_save_undisturbed_when_a_cut_outlasts_the_timeout(play, returns, firewall):
    async def scenario(hosts):
        began = now()
        for host in hosts:
            host.up, host.refuses = False, firewall
        await asyncio.sleep(TIMEOUT + 2)
        set_links(hosts, up=returns)
        for host in hosts:
            assert await host.lost == await host.stopped == "unreachable for monarch.controller_timeout_seconds (100)"
            assert host.saved_at > began + TIMEOUT

    play(scenario)


def test_host_saves_when_the_controllers_process_dies(play):
    async def scenario(hosts):
        hosts[0].refuses = True
        session.ReliableSession.close(hosts[0].controller)
        hosts[0].lost.cancel()
        assert await hosts[0].stopped == "its process has died"
        assert hosts[0].saved_at < 2 * REJOIN_SECONDS

    play(scenario, 1)


def test_new_controller_waits_for_hosts_that_save_but_not_for_dead_ones(play, tmp_path):
    async def scenario(hosts):
        set_links(hosts, up=False)
        hosts[0].lose_power()
        for lease in (found := SessionLease.all(tmp_path)):
            lease.request_end()
        await leases.wait_until_over(found)
        assert [host.stopped.result() for host in hosts[1:]] == ["a new controller has started"] * 2

    play(scenario)
