"""The controller's cluster in a soak: ranks and lighthouses are forks of a warm process, without Monarch."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import json
import os
import pickle
import secrets
import subprocess

import cloudpickle

from monarch_titan import upstream
from monarch_titan.control.contracts import HostAllocation, ReplicaFailure
from monarch_titan.control.events import Event, ReplicaStarted
from monarch_titan.control.host_strikes import HostStrikes
from monarch_titan.control.trainer_reports import TrainerReport
from monarch_titan.host.forkserver import MODULE_VARIABLE
from monarch_titan.host.services import HostServer
from monarch_titan.launch.contracts import reserved_port
from monarch_titan.runtime.tasks import first_result
from monarch_titan.snapshots.store import SnapshotStore
from tests.simulators.soak import process, rank

KILLED = "killed by the schedule"


class Channel:
    """The other end of a ``multiprocessing`` connection."""

    def __init__(self, reader, writer):
        self._reader, self.writer = reader, writer

    def send(self, message):
        body = pickle.dumps(message)
        if not self.writer.is_closing():
            self.writer.write(len(body).to_bytes(4) + body)

    async def receive(self):
        return pickle.loads(await self._reader.readexactly(int.from_bytes(await self._reader.readexactly(4))))


class Hosts(HostAllocation):
    """Hosts that only the schedule takes away."""

    def __init__(self):
        self.names = [secrets.token_hex(4)]
        self.gone = asyncio.Event()
        self.note_wrong_numbers = HostStrikes().add

    async def lost(self):
        await self.gone.wait()
        return f"its host was {KILLED}"

    async def near_time_limit(self):
        await asyncio.Future()

    stopping = near_time_limit

    async def release(self, *, bad="", replace=False):
        """Nothing: all processes run here."""


class Replica:
    """The processes of one attempt, or of a spare."""

    def __init__(self, cluster, hosts, spare):
        self._cluster, self.hosts, self._spare = cluster, hosts, spare
        self.token, self.launch = secrets.token_hex(4), None
        self._ranks = range(cluster.config.monarch.ranks_per_replica)
        self._channels = [asyncio.Future() for _ in self._ranks]
        self._replies, self._numbers = {}, itertools.count()
        self._ended, self._left = asyncio.Future(), 0
        self._questions = {}
        """Rank -> what it has shown to the judge, until all ranks have."""
        self._answer = asyncio.Future()
        self.stopped = asyncio.Event()
        self.killed = self.trains = False
        port, self._reserved = reserved_port()
        shared = {"WORLD_SIZE": len(self._ranks), "LOCAL_WORLD_SIZE": len(self._ranks), "MASTER_PORT": port}
        shared[rank.SLOW] = int(next(cluster.slow))
        self._processes = [
            cluster.fork(
                f"{self.token}_{number}", {rank.TOKEN: self.token, "RANK": number, "LOCAL_RANK": number} | shared
            )
            for number in self._ranks
        ]

    @property
    def alive(self):
        return not (self._ended.done() or self.stopped.is_set())

    async def listen(self, number, channel):
        """Pass on the messages of a rank until it dies."""
        self._channels[number].set_result(channel)
        channel.send((self._cluster.pickled, self._cluster.lighthouse_url, self._spare))
        try:
            while True:
                self._take(number, await channel.receive())
        finally:
            self._end(ReplicaFailure(cause="its process died", rank=number))

    def _take(self, number, message):
        match message:
            case Event() | TrainerReport():
                self._cluster.receive(message)
            case ReplicaFailure():
                self._end(dataclasses.replace(message, rank=number, log=self.token))
            case int():
                self._replies.pop((number, message)).set()
            case None:
                self._left += 1
                if self._left == len(self._ranks):
                    self._end(None)

    async def ask_judge(self, number, question):
        """Return the judge's answer, once all ranks have asked."""
        answer = self._answer
        self._questions[number] = question
        if len(self._questions) == len(self._ranks):
            answer.set_result(self._cluster.judge.answer([self._questions.pop(each) for each in self._ranks]))
            self._answer = asyncio.Future()
        return await asyncio.shield(answer)

    def _end(self, failure):
        if not self._ended.done():
            self._ended.set_result(failure)

    def kill(self, number=0):
        """Kill one rank. The others notice, as does the controller a little later."""
        self._processes[number].kill()
        asyncio.get_running_loop().call_later(0.05, self._end, ReplicaFailure(cause=KILLED, rank=number))
        self.killed = True

    async def run(self):
        failure = await asyncio.shield(self._ended)
        return ReplicaFailure(cause=KILLED, log=self.token) if self.killed else failure

    async def assign(self, launch):
        self.launch = launch
        self._cluster.receive(
            ReplicaStarted(replica=launch.replica, attempt=launch.attempt, pids={}, actor_pid=0, hosts=[self.token])
        )
        await self.tell(launch)

    async def tell(self, order):
        async def tell_rank(number, reply):
            self._replies[number, reply] = replied = asyncio.Event()
            (await asyncio.shield(self._channels[number])).send((reply, order))
            await replied.wait()

        reply = next(self._numbers)
        told = asyncio.gather(*(tell_rank(number, reply) for number in self._ranks))
        await first_result(told, self.stopped.wait(), asyncio.shield(self._ended))

    async def stop(self):
        self.stopped.set()
        self._reserved.close()
        for each in self._processes:
            each.kill()
            each.wait()


class Lighthouse:
    def __init__(self, process):
        self.process, self.died = process, asyncio.Event()

    async def run(self):
        await self.died.wait()
        return KILLED

    async def stop(self):
        self.process.kill()
        self.process.wait()
        self.process.stdout.close()


class Cluster:
    """Implements ``control.contracts.ClusterHandle``.

    Args:
        client: the command that forks the warm process.
        at: decides what happens when a rank is at a moment.
        slow: yields for each start whether it is slow.
        judge: answers what the ranks show of their weights.
    """

    def __init__(self, config, folder, client, at, slow, judge):
        self.judge = judge
        self.config, self.pickled, self._folder = config, cloudpickle.dumps(config), folder
        self._client, self._at, self.slow = client, at, slow
        self.receive = None
        """The controller's, once it exists."""
        self.replicas, self.lighthouse = {}, None
        self._port, self._reserved = reserved_port()
        self.lighthouse_url = f"http://{upstream.LOOPBACK}:{self._port}"
        self._listening = set()

    @contextlib.asynccontextmanager
    async def running(self):
        self._host, path = HostServer(str(self._folder), SnapshotStore(shared=True)), self._folder / "ranks"
        server = await asyncio.start_unix_server(self._serve, path)
        try:
            yield self
        finally:
            server.close()
            for task in self._listening:
                task.cancel()
            self._host.close()
            self._reserved.close()

    def fork(self, log, variables, stdout=None):
        environment = os.environ | {name: str(value) for name, value in variables.items()}
        environment |= {MODULE_VARIABLE: process.__name__, rank.CLUSTER: str(self._folder / "ranks")}
        environment |= {"XDG_RUNTIME_DIR": str(self._folder), "MASTER_ADDR": upstream.LOOPBACK, "OMP_NUM_THREADS": "1"}
        with (self._folder / f"{log}.log").open("ab") as file:
            return subprocess.Popen(self._client, env=environment, stdout=stdout or file, stderr=file)

    async def _serve(self, reader, writer):
        channel = Channel(reader, writer)
        self._listening.add(asyncio.current_task())
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError, asyncio.CancelledError):
            token, number, purpose = await channel.receive()
            if purpose == "orders":
                await self.replicas[token].listen(number, channel)
            while True:
                replica = self.replicas[token]
                match await channel.receive():
                    case moment, kinds:
                        channel.send(await self._at(replica, number, moment, kinds))
                    case question:
                        channel.send(await replica.ask_judge(number, question))

    async def allocate(self, name):
        return Hosts()

    async def launch(self, launch, hosts):
        replica = await self.launch_spare(None, hosts)
        try:
            await replica.assign(launch)
        except asyncio.CancelledError:
            await replica.stop()
            raise
        return replica

    async def launch_spare(self, number, hosts):
        replica = Replica(self, hosts, number)
        self.replicas[replica.token] = replica
        return replica

    def free_copies(self, replica):
        self._host.store.free(replica)

    async def start_lighthouse(self, attempt, replicas_needed):
        monarch = self.config.monarch
        arguments = {"bind": f"{upstream.LOOPBACK}:{self._port}", "min_replicas": replicas_needed}
        arguments |= {"join_timeout_ms": monarch.join_timeout_ms, "quorum_tick_ms": monarch.lighthouse.quorum_tick_ms}
        arguments["heartbeat_timeout_ms"] = monarch.lighthouse.heartbeat_timeout_ms
        lighthouse = Lighthouse(self.fork("lighthouse", {process.LIGHTHOUSE: json.dumps(arguments)}, subprocess.PIPE))
        try:
            if not await asyncio.to_thread(lighthouse.process.stdout.readline):
                raise OSError("its port is still in use")
        except BaseException:
            await lighthouse.stop()
            raise
        self.lighthouse = lighthouse
        return lighthouse
