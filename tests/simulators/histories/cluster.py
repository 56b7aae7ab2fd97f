"""One start of a run: the real controller, on a cluster whose hosts, processes and lighthouse are simulated."""

import asyncio
import pickle
import queue
from types import SimpleNamespace

import cloudpickle

from monarch_titan.control.contracts import ExitPermission, HostAllocation, ReplicaFailure
from monarch_titan.control.events import SpareReady
from monarch_titan.control.failure_causes import FailureKind
from monarch_titan.control.host_strikes import HostStrikes
from monarch_titan.host.services import HostServer
from monarch_titan.plugin.run import build_controller
from monarch_titan.replica.rank_runner import RankRunner
from monarch_titan.resume.run_checkpoints import RunCheckpoints
from monarch_titan.runtime.tasks import first_result
from monarch_titan.runtime.timeouts import CAUSE_SECONDS, HEARTBEAT_SECONDS
from monarch_titan.snapshots.store import SnapshotStore
from monarch_titan.training.trainer import rank_of
from tests.simulators.histories.lighthouse import Lighthouse
from tests.simulators.histories.network import LATENCY, Host, Network
from tests.simulators.histories.scheduler import Condition, EventLoop, Process

KILLED = "killed by SIGKILL"
HUNG = "it hung: it does not answer"

LAUNCH_SECONDS = 0.05
HOST_MEMORY = 2**40


class Watcher:
    """Sees what happens in a start. A replica's own calls come on its threads, so they may block it."""

    def at_moment(self, name, replica):
        """A replica has reached a moment of ``faults.MOMENTS``."""

    def on_message(self, message, replica):
        """A replica sends an event or a report. Or the controller logs an event of its own, with None."""

    def on_logged(self, event):
        """The controller writes an event to the run's log."""

    def on_crash(self, replica):
        """A replica's process is about to end by a kill, a hang or an exception."""

    def on_damage(self, replica):
        """A weight of a replica has got a wrong value."""

    def on_end(self, replica, cause):
        """A replica's process has ended, with the ``RankFailure`` of an error or with None."""

    def on_release(self, replica):
        """The controller lets a finished replica exit."""

    def may_form(self, requests):
        """Return whether the lighthouse may form a quorum of these requests, if one is due."""
        return True


class Hosts(HostAllocation):
    """The one host of a replica or spare."""

    def __init__(self, host, *, is_shared):
        self.host = host
        self.names = [host.name]
        self._is_shared = is_shared
        self.is_gone = asyncio.Event()
        self.expires = asyncio.Event()
        self.has_had_sigterm = asyncio.Event()
        self.is_excluded = False
        self.was_excluded = False
        self.slow_until = 0.0
        self.disk_full_until = 0.0
        self.note_wrong_numbers = HostStrikes().add

    async def lost(self):
        await self.is_gone.wait()
        return f"host {self.host.name} does not answer"

    async def near_time_limit(self):
        await self.expires.wait()
        return 800.0

    async def stopping(self):
        await self.has_had_sigterm.wait()

    def suspect(self, names, reason, *, longer_each_time):
        self.is_excluded = self.was_excluded = not self._is_shared

    def readmit(self):
        self.is_excluded = False

    async def release(self, *, bad="", replace=False):
        if self._is_shared:
            return
        self.is_gone.set()
        if bad or replace:  # other hosts stay in the run's pool, and serve their copies
            self.host.scheduler.later(LAUNCH_SECONDS, self.host.kill)


class Replica:
    """The process of a replica or spare with one rank. Implements ``control.contracts.ReplicaHandle``."""

    def __init__(self, cluster, hosts, launch, spare=None):
        self.hosts = hosts
        self.process = hosts.host.new_process()
        self.trainer = None
        self.runner = RankRunner(0, launch, self._send, self._fields_of_context)
        self.cluster = cluster
        self._scheduler = cluster.scheduler
        self._spare = spare
        self._config = cluster.packed_config
        self._result = cluster.loop.create_future()
        self._inbox = asyncio.Lock()
        self._was_late = False
        self.process.on_death.append(lambda: cluster.watcher.on_end(self, None))
        cluster.replicas[self.process] = self
        self._scheduler.spawn(self.process, self._live)

    @property
    def number(self):
        """The replica's number, or None for a spare."""
        return self.runner.launch and self.runner.launch.replica

    @property
    def context(self):
        return self.runner.context

    @property
    def model(self):
        return rank_of(self.trainer).model_parts[0]

    @property
    def optimizer(self):
        return rank_of(self.trainer).optimizers.optimizers[0]

    @property
    def sync(self):
        return rank_of(self.trainer).loop.sync

    @property
    def step(self):
        return rank_of(self.trainer).step

    @property
    def is_at_end(self):
        return rank_of(self.trainer).clock.at_end

    @property
    def has_state(self):
        """Whether it has a training state, or has been told to load one that is saved."""
        return not self.runner.launch.sources.heals or (self.context is not None and self.context.has_work)

    def die(self, cause=KILLED, kind=FailureKind.UNCLEAR):
        self.cluster.watcher.on_crash(self)
        self.process.kill()
        self._end(self.cluster.timing.notice, ReplicaFailure(cause=cause, kind=kind, rank=0))

    # In its process ---------------------------------------------------------------------------------------------------

    def _live(self):
        if (cause := self.runner.train(self._build)) is None:
            self._end(LATENCY, None)
            return
        if self.context is not None:
            self.context.on_failure.close()
        self.cluster.watcher.on_crash(self)
        self.cluster.watcher.on_end(self, cause)
        details = {"kind": cause.kind, "state_fault": cause.state_fault, "damaged_file": cause.damaged_file}
        self._end(CAUSE_SECONDS, ReplicaFailure(cause=cause.text, rank=0, **details))

    def _build(self):
        """Half of a start passes before the trainer connects to the lighthouse, or all if it has to heal."""
        self.cluster.watcher.at_moment("launched", self)
        half = self.cluster.timing.start / 2
        self._scheduler.sleep(half * self._scheduler.random.uniform(0.9, 1.1))
        config = pickle.loads(self._config)
        place = self.runner.place_for(config)
        self._watch_for_hangs()
        connects_first = self._spare is None and not self.runner.launch.sources.heals
        if not connects_first:
            self._scheduler.sleep(half)
        if self.runner.launch is None:
            self._send(SpareReady(spare=self._spare))
        self.trainer = config.build(place=place)
        self.process.on_death.append(self._disarm_destructor)
        if connects_first:
            self._scheduler.sleep(half)
        self.cluster.watcher.at_moment("built", self)
        return self.trainer

    def _disarm_destructor(self):
        """A killed process runs no destructor. That of TorchTitan 0.4's checkpointer would wait for its save."""
        if (checkpointer := rank_of(self.trainer).checkpointer) is not None:
            checkpointer.close = lambda: None

    def _fields_of_context(self, launch):
        return {
            "lighthouse": "simulated",
            "hostname": self.hosts.host.name,
            "dump_folder": str(self.cluster.plan.saved.folder.replica(launch.replica)),
            "commands": queue.SimpleQueue(),  # the default is the class in C
        }

    def _send(self, message):
        cluster = self.cluster
        copy = pickle.loads(pickle.dumps(message))
        cluster.in_controller(lambda: cluster.receive(copy), cluster.timing.report, self.process)
        cluster.watcher.on_message(message, self)

    # In its replica actor ---------------------------------------------------------------------------------------------

    def _watch_for_hangs(self):
        if not self.process.is_alive:
            return
        heartbeat = self.runner.assignment.progress.heartbeat()
        if (stopped_at := self.process.stopped_at) is not None:
            has_hung = self._scheduler.now - stopped_at > heartbeat.silence
        else:
            has_hung = heartbeat.late and self._was_late
            self._was_late = heartbeat.late
        if has_hung:
            self.die(HUNG, FailureKind.HANG)
        seconds = HEARTBEAT_SECONDS + ((heartbeat.longest or 0.0) if self._was_late else 0.0)
        self._scheduler.later(seconds, self._watch_for_hangs)

    def _end(self, seconds, failure):
        self.cluster.in_controller(lambda: self._result.done() or self._result.set_result(failure), seconds)

    # In the controller ------------------------------------------------------------------------------------------------

    async def run(self):
        return await asyncio.shield(self._result)

    async def assign(self, launch):
        await asyncio.sleep(LATENCY)
        if not self.process.is_alive:
            raise ConnectionError("the spare does not answer")
        self.runner.assign(pickle.loads(pickle.dumps(launch)))

    async def tell(self, order):
        """As in Monarch, a frozen process gets its orders later and in order, also if their sender has given up."""
        await asyncio.shield(self._deliver(order))

    async def _deliver(self, order):
        await asyncio.sleep(LATENCY)
        async with self._inbox:
            while self.process.stopped_at is not None and not self._result.done():
                await asyncio.wait([self._result], timeout=0.1)
        if not self.process.is_alive:
            return
        if isinstance(order, ExitPermission):
            self.cluster.watcher.on_release(self)
        await first_result(self.runner.tell(pickle.loads(pickle.dumps(order))), self.run())

    async def stop(self):
        await asyncio.sleep(LAUNCH_SECONDS)
        self.process.kill()
        if not self._result.done():
            self._result.set_result(None)


class Cluster:
    """Runs one start. Implements ``control.contracts.ClusterHandle``.

    Args:
        plan: the result of ``prepare`` for a local run.
        is_local: whether all replicas share one host. If not, each gets its own, and the lighthouse runs on one.
    """

    def __init__(self, scheduler, plan, timing, watcher, *, is_local):
        self.scheduler = scheduler
        self.plan = plan
        self.timing = timing
        self.watcher = watcher
        self.network = Network(scheduler, timing, self.at_moment)
        self.loop = EventLoop(scheduler)
        self.process = Process(scheduler)
        """The controller's."""
        self.controller = None
        self.replicas = {}
        """Process -> replica or spare, also after its end."""
        self.queue_seconds = {}
        """Owner -> the time for which it waits for its next hosts."""
        self.lighthouse_died = asyncio.Event()
        self.error = None
        """The exception with which the controller has ended."""
        self.is_over = False
        self._over = Condition(scheduler)
        self.allocations = []
        self._received = None
        self._local_store = SnapshotStore(shared=True, available=lambda: HOST_MEMORY)
        self._local_host = self._new_host(self._local_store) if is_local else None
        if not is_local:
            plan.config.monarch.scheduler = "ssh"
        self._task = self.loop.create_task(self._control())
        scheduler.spawn(self.process, self._run_loop)

    def running(self):
        """Return the living replicas, without spares."""
        return [each for each in self.replicas.values() if each.process.is_alive and each.number is not None]

    def at_moment(self, name):
        if (replica := self.replicas.get(self.scheduler.process)) is not None:
            self.watcher.at_moment(name, replica)

    def wait(self, seconds):
        """Return whether the start is over within some seconds."""
        return self._over.wait(lambda: self.is_over, seconds)

    def switch_off(self):
        """End the start at once, as a power cut does."""
        self.is_over = True
        self.process.freeze()
        for host in self.network.hosts.values():
            host.kill()
        self._over.notify()

    def clean_up(self):
        """Let the controller cancel its tasks, of which asyncio would complain. The watcher sees nothing of that."""
        self.watcher = Watcher()
        self.switch_off()
        if not self.loop.is_closed():
            self.loop.call_soon_threadsafe(self._task.cancel)
            self.process.thaw()
            self._over.wait(self.loop.is_closed, 60)

    # The controller's process -----------------------------------------------------------------------------------------

    def in_controller(self, call, seconds=0.0, sender=None):
        """Call a function on the controller's event loop after some seconds, unless its sender has died by then."""
        self.scheduler.later(seconds, lambda: self.is_over or self.loop.call_soon_threadsafe(call), sender)

    def receive(self, message):
        self._received = message
        self.controller.receive(message)

    def log(self, event):
        self.watcher.on_logged(event)
        if event is not self._received:
            self.watcher.on_message(event, None)

    def _run_loop(self):
        self.loop.set_exception_handler(lambda _, context: self.scheduler.errors.append(repr(context)))
        try:
            self.loop.run_until_complete(self._task)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 (the caller judges it)
            self.error = None if self.is_over else error
        if tasks := asyncio.all_tasks(self.loop):
            for task in tasks:
                task.cancel()
            self.loop.run_until_complete(asyncio.wait(tasks))
        self.loop.close()
        self.switch_off()

    async def _control(self):
        plan = self.plan
        self._pack_config()
        checkpoints = RunCheckpoints(plan.config, plan.saved, plan.checkpoint, self.log, self._pack_config)
        self.controller = build_controller(self, plan.config, checkpoints, self.log, None, plan.trained_seconds)
        await self.train(checkpoints)

    async def train(self, checkpoints):
        await self.controller.run()

    def _pack_config(self):
        self.packed_config = cloudpickle.dumps(self.plan.config)

    # Calls from the controller ----------------------------------------------------------------------------------------

    def _new_host(self, store):
        host = Host(self.network, store)
        if self.is_over:
            host.kill()
        self.scheduler.spawn(host, lambda: HostServer(str(self.plan.folder), store))
        return host

    async def allocate(self, name):
        await asyncio.sleep(self.queue_seconds.pop(name, LAUNCH_SECONDS))
        host = self._local_host or self._new_host(SnapshotStore(shared=False, available=lambda: HOST_MEMORY))
        self.allocations.append(hosts := Hosts(host, is_shared=host is self._local_host))
        return hosts

    async def launch(self, launch, hosts):
        await asyncio.sleep(LAUNCH_SECONDS)
        return Replica(self, hosts, pickle.loads(pickle.dumps(launch)))

    async def launch_spare(self, number, hosts):
        await asyncio.sleep(LAUNCH_SECONDS)
        return Replica(self, hosts, None, number)

    def free_copies(self, replica):
        self._local_store.free(replica)

    async def start_lighthouse(self, attempt, replicas_needed):
        monarch = self.plan.config.monarch
        hosts = await self._hosts_of_lighthouse()
        process = hosts.host.new_process()
        died = self.lighthouse_died = asyncio.Event()
        # On a cluster, a new lighthouse gives all replicas the time of a heartbeat to find it.
        ready_at = self.scheduler.now + (0.0 if self._local_host else monarch.lighthouse.heartbeat_timeout_ms / 1000)
        Lighthouse(
            self.network,
            process,
            min_replicas=replicas_needed,
            join_timeout_ms=monarch.join_timeout_ms,
            quorum_tick_ms=monarch.lighthouse.quorum_tick_ms,
            heartbeat_timeout_ms=monarch.lighthouse.heartbeat_timeout_ms,
            may_form=lambda requests: self.scheduler.now >= ready_at and self.watcher.may_form(requests),
        )

        async def run():
            await first_result(hosts.lost(), died.wait())
            return KILLED if died.is_set() else None

        async def stop():
            process.kill()

        return SimpleNamespace(run=run, stop=stop)

    async def _hosts_of_lighthouse(self):
        await asyncio.sleep(LAUNCH_SECONDS)
        if self._local_host is not None:
            return Hosts(self._local_host, is_shared=True)
        while not (usable := [each for each in self.allocations if not each.is_gone.is_set()]):
            await asyncio.sleep(1)
        return usable[-1]
