"""Replicas, their outer steps and their checkpoints, as the controller sees them. A replica has one rank per host."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

from monarch_titan.control import events, trainer_reports
from monarch_titan.control.contracts import ReplicaFailure, RestartCheckpoint, SaveNow
from monarch_titan.control.failure_causes import FailureKind
from tests.simulators.histories.clock import now
from tests.simulators.month.site import later

CHECKPOINT_STEPS = 500
CRASH_SECONDS = 30
"""Until a start fails on a broken machine, or without storage."""
STOP_SECONDS = 2
PLAYED_WINDOWS = 4
"""After these, windows are only counted until something happens."""
HEALING_ATTEMPTS = 4

CAUSES = {
    "gpu": ReplicaFailure(cause="AcceleratorError: CUDA error: unspecified launch failure", kind=FailureKind.GPU_ERROR),
    "crash": ReplicaFailure(
        cause="AcceleratorError: CUDA error: unspecified launch failure", kind=FailureKind.GPU_ERROR
    ),
    "hidden": ReplicaFailure(cause="killed by SIGSEGV"),
    "hang": ReplicaFailure(cause="it hung: 100 s in a step", kind=FailureKind.HANG),
    "storage": ReplicaFailure(cause="OSError: [Errno 116] Stale file handle", kind=FailureKind.OUTAGE),
    "mistake": ReplicaFailure(cause="KeyError: 'text'", kind=FailureKind.MISTAKE),
}


class Replica:
    def __init__(self, training, hosts, launch=None, spare=None):
        self.training = training
        self.machines = [host.name for host in hosts.members]
        self.launch = launch
        self.is_hung = False
        self.is_watched = False
        """Whether the controller needs the reports of all its ranks, to let it leave."""
        self.hosts = hosts
        self._spare = spare
        self._assigned = asyncio.Event()
        self._end = asyncio.Future()
        self._starting = asyncio.create_task(self._start())
        training.replicas.append(self)

    def report(self, kind, rank=0, **fields):
        self.training.receive(kind(replica=self.launch.replica, attempt=self.launch.attempt, rank=rank, **fields))

    async def _start(self):
        training = self.training
        case = training.case
        await asyncio.sleep(CRASH_SECONDS)
        for machine in self.machines:
            if (kind := training.everywhere or training.site.broken.get(machine)) is not None:
                self.strike(machine, kind)
                return
        await asyncio.sleep(case.build - CRASH_SECONDS)
        if self.launch is None:
            training.receive(events.SpareReady(spare=self._spare))
            await self._assigned.wait()
        if await self._loads() or await self._heals_within_window():
            training.add_member(self)
        else:
            self.report(trainer_reports.QuorumRequested)
            if not training.members:
                self.report(trainer_reports.QuorumFormed, has_state=False)
            training.asking.append(self)
            training.wake()

    async def _loads(self):
        sources = self.launch.sources
        if sources.load_step:
            await asyncio.sleep(self.training.case.load)
        return not sources.heals and self.training.wake() * self.training.case.sync_steps == (sources.load_step or 0)

    async def _heals_within_window(self):
        """That ends once a peer has taken over its shard."""
        training = self.training
        sync_steps = training.case.sync_steps
        for _ in range(HEALING_ATTEMPTS if sync_steps > 1 else 0):
            before = training.wake()
            missed = before - training.last_outer_step.get(self.launch.replica, 0)
            if not training.members or (missed >= 3 and missed * sync_steps >= 50):
                break
            await asyncio.sleep(training.case.heal)
            if training.wake() == before and training.members:
                self.report(trainer_reports.StateAdopted, outer_step=before, lineage="")
                return True
        return False

    def strike(self, machine, kind):
        self.training.wake()
        if kind == "hang":
            self.is_hung = True
            later(self.training.case.hang, self._fail, CAUSES[kind])
        elif kind == "dead":
            self._halt()
        else:
            self._fail(replace(CAUSES[kind], rank=self.machines.index(machine)))

    def _fail(self, failure):
        self._halt()
        if not self._end.done():
            self._end.set_result(failure)

    def _halt(self):
        self._starting.cancel()
        self.training.remove(self)

    async def _fail_with_hosts(self):
        cause = await self.hosts.lost()
        if self.launch is None:
            self._fail(ReplicaFailure(cause=cause))

    async def run(self):
        watching = asyncio.create_task(self._fail_with_hosts())
        try:
            return await self._end
        finally:
            watching.cancel()

    async def assign(self, launch):
        self.launch = launch
        self._assigned.set()

    async def tell(self, order):
        if isinstance(order, SaveNow):
            self.training.save(self.training.wake())

    async def stop(self):
        self._halt()
        await asyncio.sleep(STOP_SECONDS)


class Training:
    """Implements the controller's ``ClusterHandle`` and ``CheckpointCatalog``."""

    def __init__(self, site):
        self.site = site
        self.case = site.case
        self.receive = None
        self.everywhere = None
        """The kind of fault that all replicas have now."""
        self.replicas = []
        self.members = {}
        """The replicas with a state -> the time since which they have trained without an outer step."""
        self.asking = []
        self.last_outer_step = {}
        self.useful = 0.0
        """The seconds of replicas that the model has got."""
        self.is_waiting = False
        self._window = self.case.sync_steps * self.case.step / self.case.efficiency
        self._outer_step = self.case.load_step // self.case.sync_steps
        self._window_end = None
        self._timer = None
        self._to_play = 0
        self._quorum = 1
        self._checkpoint = SimpleNamespace(outer_step=self._outer_step, replicas=[], useful=0.0)

    def wake(self):
        """Catch up with the windows that were only counted, play the next ones, and return the outer step."""
        self._to_play = PLAYED_WINDOWS
        if self._timer is None and self.members:
            if not self.is_waiting and self._window_end <= now():
                windows = 1 + int((now() - self._window_end) / self._window)
                self._window_end += (windows - 1) * self._window
                self._commit(windows, self._window_end)
            self._timer = later(max(0, self._window_end - now()), self._form_quorum)
        return self._outer_step

    def add_member(self, replica):
        self.wake()
        if not self.members:
            self._window_end = now() + self._window
        self.members[replica] = now()
        self._report_step(replica, self.wake() * self.case.sync_steps + 1)

    def _report_step(self, replica, step):
        """Each replica trains one batch of its shard per step. Only the first step of a window is reported."""
        replica.report(trainer_reports.AtStep, step=step, shard=replica.launch.replica, batches=range(step - 1, step))

    def remove(self, replica):
        self.wake()
        self.members.pop(replica, None)
        self.replicas = [each for each in self.replicas if each is not replica]
        self.asking = [each for each in self.asking if each is not replica]
        if not self.members and self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self.is_waiting = False

    def _form_quorum(self):
        self._timer = None
        self.is_waiting = True
        if len(self.members) + len(self.asking) < self._quorum:
            for member in self.members:
                member.report(trainer_reports.QuorumRequested)
        elif not any(member.is_hung for member in self.members):
            self._timer = later(self.case.heal if self.asking else 0, self._take_outer_step, list(self.asking))

    def _take_outer_step(self, healed):
        self.is_waiting = False
        for replica in (each for each in healed if each in self.asking):
            self.asking.remove(replica)
            self.members[replica] = now()
        self._commit(1, now())
        self._to_play -= 1
        is_played = self._to_play > 0 or self.asking or any(member.is_watched for member in self.members)
        self._timer = later(self._window, self._form_quorum) if is_played else None

    def _commit(self, windows, time):
        self._outer_step += windows
        outer_step = self._outer_step
        step = outer_step * self.case.sync_steps
        for member, since in self.members.items():
            trained = max(0, self._window_end - since)
            self.useful += trained
            self.members[member] = time
            number = member.launch.replica
            self.last_outer_step[number] = outer_step
            member.report(trainer_reports.QuorumFormed, has_state=True)
            position = {"shard": number, "batches": step, "data": None}
            for rank in range(self.case.hosts if member.is_watched else 1):
                member.report(trainer_reports.OuterStepCommitted, rank, outer_step=outer_step, lineage="", **position)
            result = {"participants": len(self.members), "committed": True, "contributed": trained > 0}
            self.receive(
                events.OuterStep(replica=number, outer_step=outer_step, step=step, seconds=0, bytes=0, **result)
            )
            self.receive(events.Step(replica=number, step=step + 1, loss=1.0, tokens=1, seconds=1.0))
            self._report_step(member, step + 1)
        self._window_end = time + self._window
        self.save(outer_step - outer_step % (CHECKPOINT_STEPS // self.case.sync_steps))

    def save(self, outer_step):
        if outer_step > self._checkpoint.outer_step and self.members:
            since = (self._outer_step - outer_step) * self._window * len(self.members)
            replicas = [member.launch.replica for member in self.members]
            self._checkpoint = SimpleNamespace(outer_step=outer_step, replicas=replicas, useful=self.useful - since)

    def return_to_checkpoint(self):
        self._outer_step = self._checkpoint.outer_step
        self.useful = self._checkpoint.useful

    # Calls from the controller

    async def allocate(self, name):
        hosts = await self.site.launcher.allocate(name)
        until_move = hosts.near_time_limit

        async def near_time_limit():
            left = await until_move()
            self.wake()
            for replica in self.replicas:
                replica.is_watched |= replica.hosts is hosts
            return left

        hosts.near_time_limit = near_time_limit
        return hosts

    async def launch(self, launch, hosts):
        return Replica(self, hosts, launch)

    async def launch_spare(self, number, hosts):
        return Replica(self, hosts, spare=number)

    def free_copies(self, replica):
        pass

    async def start_lighthouse(self, attempt, replicas_needed):
        if self.everywhere == "storage" and attempt:
            raise OSError(CAUSES["storage"].cause)
        self.wake()
        self._quorum = replicas_needed
        return SimpleNamespace(run=asyncio.Future, stop=lambda: asyncio.sleep(0))

    async def newest(self, replicas):
        """As in the product, the first replica gets another's part if none has its own."""
        saved = self._checkpoint
        loaders = [each for each in replicas if each in saved.replicas] or replicas[:1]
        return RestartCheckpoint(step=await self.last_step(), outer_step=saved.outer_step, replicas=loaders)

    async def newest_unread(self):
        return await self.newest(self._checkpoint.replicas)

    async def last_step(self):
        return self._checkpoint.outer_step * self.case.sync_steps
