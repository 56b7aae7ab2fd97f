"""A controller in milliseconds: replicas do what the test says, and nothing else is there."""

from __future__ import annotations

import asyncio
import gc
import itertools
from collections.abc import Awaitable, Callable
from typing import Any

from monarch_titan.control.contracts import (
    DataPositions,
    EndEarly,
    ExitPermission,
    HostAllocation,
    JoinQuorum,
    LaunchSettings,
    LighthouseRestarts,
    Order,
    PeerGone,
    ReplicaFailure,
    RestartCheckpoint,
    SaveNow,
    WindowLimit,
)
from monarch_titan.control.events import Event, OuterStep, ReplicaState, Step
from monarch_titan.control.fingerprint import StateFingerprint
from monarch_titan.control.host_strikes import HostStrikes
from monarch_titan.control.in_memory_checkpoint_rules import CopyLocation
from monarch_titan.control.recovery_sources import OwnCopy
from monarch_titan.control.restart_policy import Action, RecoveryPolicy
from monarch_titan.control.trainer_reports import (
    AtStep,
    MembersDiffer,
    OuterStepCommitted,
    QuorumFormed,
    QuorumRequested,
    TrainerFinished,
    TrainerReport,
)
from monarch_titan.controller.controller import Controller
from monarch_titan.errors import RunFailed

WITHOUT_PLACE = LaunchSettings(replica=-1, attempt=-1, action=Action.START, positions={}, lighthouse_attempt=-1)
HOST_NUMBERS = itertools.count()
START, RESPAWN, REALLOCATE = Action.START, Action.RESPAWN, Action.REALLOCATE


class FakeReplica:
    """A replica that lives until the test ends it, and reports what the test has it report."""

    def __init__(self, run: Run, launch: LaunchSettings, spare: int | None = None) -> None:
        self._run, self.launch, self.spare = run, launch, spare
        self.may_be_assigned = ready()
        self._ended: asyncio.Future[ReplicaFailure | None] = asyncio.get_running_loop().create_future()
        self.attended = 0
        self.waits = False
        self.quorum = ready()
        """A replica that attends is back when this is set."""
        self.finished_ranks: set[int] = set()
        self.runs = self.released = self.stopped = False
        self.ends = self.saves = False
        self.may_stop = ready()
        self.lighthouse_attempt = launch.lighthouse_attempt
        self.gone: list[tuple[int, int]] = []
        self.limits: list[WindowLimit] = []
        """Attempts of peers that it was told of."""
        self.positions: dict[int, Any] = {}
        """That peers have left."""

    @property
    def held(self) -> bool:
        return self.finished_ranks == set(self._run.all_ranks)

    # What the controller calls

    async def run(self) -> ReplicaFailure | None:
        self.runs = True
        return await self._ended

    async def assign(self, launch: LaunchSettings) -> None:
        await self.may_be_assigned.wait()
        self.launch = launch
        self.lighthouse_attempt = launch.lighthouse_attempt
        self._run.replicas.append(self)

    async def tell(self, order: Order) -> None:
        match order:
            case JoinQuorum():
                await self.attend()
            case LighthouseRestarts(attempt):
                await self.hear_of_lighthouse(attempt)
            case PeerGone(replica, attempt):
                await self.hear_of_peer(replica, attempt)
            case DataPositions(positions):
                self.positions.update(positions)
            case EndEarly():
                self.ends = True
            case SaveNow():
                self.saves = True
            case WindowLimit():
                self.limits.append(order)
            case ExitPermission():
                await self.leave()

    async def attend(self) -> None:
        self.attended += 1
        self.waits = True
        await self.quorum.wait()
        self.waits = False

    async def hear_of_lighthouse(self, attempt: int) -> None:
        self.lighthouse_attempt = attempt

    async def hear_of_peer(self, replica: int, attempt: int) -> None:
        self.gone.append((replica, attempt))

    async def leave(self) -> None:
        self.released = True
        self._ended.set_result(None)

    async def stop(self) -> None:
        await self.may_stop.wait()
        self.stopped = True

    # What the test has it do

    def fail(self, cause: str = "it broke", rank: int | None = None, **fields: Any) -> None:
        self._ended.set_result(ReplicaFailure(cause=cause, rank=rank, log="a.log", **fields))

    def crash(self, error: Exception) -> None:
        self._ended.set_exception(error)

    def ask(self, rank: int = 0) -> None:
        self.report(QuorumRequested, rank)

    def form(self, rank: int = 0, has_state: bool = False) -> None:
        """Come out of a quorum."""
        self.report(QuorumFormed, rank, has_state=has_state)

    def commit(
        self,
        outer_step: int,
        *,
        contributed: bool = True,
        ranks: tuple[int, ...] | None = None,
        lineage: str = "same",
        shard: int | None = None,
        saves: bool = False,
    ) -> None:
        """Commit an outer step on these ranks, or on all; a rank's position is told by attempt, outer step and rank.

        Then train on, unless it ``saves`` a checkpoint first.
        """
        for rank in self._run.all_ranks if ranks is None else ranks:
            position = f"{self.launch.attempt}.{outer_step}.{rank}"
            where = {"shard": self.launch.replica if shard is None else shard, "batches": 20 * outer_step}
            self.report(*(OuterStepCommitted, rank), outer_step=outer_step, data=position, lineage=lineage, **where)
        self.tell_outer_step(outer_step, committed=True, contributed=contributed)
        if not saves:
            self.step(20 * outer_step + 1)

    def begin(self, step: int, batch: int | None = None, shard: int | None = None) -> None:
        """Begin a step. By default it has the batch before that number, in the replica's own shard."""
        batch = step - 1 if batch is None else batch
        shard = self.launch.replica if shard is None else shard
        self.report(AtStep, 0, step=step, shard=shard, batches=range(batch, batch + 1))

    def step(self, step: int) -> None:
        self.begin(step)
        self._run.controller.receive(Step(replica=self.launch.replica, step=step, loss=1.0, tokens=1, seconds=1.0))

    def tell_outer_step(self, outer_step: int, *, committed: bool, contributed: bool, **fields: Any) -> None:
        self._run.controller.receive(
            OuterStep(
                replica=self.launch.replica,
                outer_step=outer_step,
                step=20 * outer_step,
                participants=3,
                committed=committed,
                contributed=contributed,
                seconds=0.1,
                bytes=8,
                training_seconds=1.0,
                **fields,
            )
        )

    def finish(
        self, outer_step: int = 3, state: str = "same", ranks: tuple[int, ...] | None = None, **digests: str
    ) -> None:
        """Have trained all steps, on these ranks or on all."""
        for rank in self._run.all_ranks if ranks is None else ranks:
            self.finished_ranks.add(rank)
            self.report(TrainerFinished, rank, step=60, outer_step=outer_step, state=state, **digests)

    def report(self, kind: type[TrainerReport], rank: int, **values: Any) -> None:
        ids = {"replica": self.launch.replica, "attempt": self.launch.attempt, "rank": rank}
        self._run.controller.receive(kind(**ids, **values))


class FakeLighthouse:
    """A lighthouse that lives until the test ends it."""

    def __init__(self, attempt: int, replicas_needed: int) -> None:
        self.attempt, self.replicas_needed = attempt, replicas_needed
        self.died: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.ends = False
        self.stopped = False
        self.may_stop = ready()

    async def run(self) -> str:
        return await self.died

    async def stop(self) -> None:
        await self.may_stop.wait()
        self.stopped = True


class FakeHosts(HostAllocation):
    """Hosts that the test takes away."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.names = [f"host{next(HOST_NUMBERS)}"]
        self.gone: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.old, self.signalled = asyncio.Event(), asyncio.Event()
        self.released = self.bad = False
        self.note_wrong_numbers = HostStrikes().add

    async def lost(self) -> str:
        return await asyncio.shield(self.gone)

    seconds_left = 3600.0

    async def near_time_limit(self) -> float:
        await self.old.wait()
        return self.seconds_left

    async def stopping(self) -> None:
        await self.signalled.wait()

    async def release(self, *, bad: str = "", replace: bool = False) -> None:
        self.released = True
        self.bad |= bool(bad)

    def suspect(self, names, reason, *, longer_each_time) -> None:
        self.bad = True

    def readmit(self) -> None:
        self.bad = False


class Run:
    """A controller, what it started and what it logged."""

    def __init__(self, num_replicas: int, min_replicas: int, ranks: int, **options: Any) -> None:
        self.all_ranks = range(ranks)
        self.replicas: list[FakeReplica] = []
        self.lighthouses: list[FakeLighthouse] = []
        self.log: list[Event] = []
        self.freed: list[int] = []
        """Replicas whose copies were freed."""
        self.reason: str | None = None
        """Why the run failed, if it did."""
        self.spares: list[FakeReplica] = []
        """All that were launched as spares, in order."""
        self.before_spare: Callable[[int], Awaitable[None]] = nothing
        self.before_hosts: Callable[[str], Awaitable[None]] = nothing
        self.hosts: list[FakeHosts] = []
        """All that were lent, in order."""
        self.before_launch: Callable[[LaunchSettings], Awaitable[None]] = nothing
        self.before_lighthouse: Callable[[int], Awaitable[None]] = nothing
        self.controller = Controller(
            self,
            num_replicas=num_replicas,
            ranks_per_replica=ranks,
            log=self.log.append,
            **{"policy": policy(), "replicas_needed": lambda _: min_replicas, **options},
        )

    async def allocate(self, name: str) -> FakeHosts:
        await self.before_hosts(name)
        self.hosts.append(hosts := FakeHosts(name))
        return hosts

    async def launch(self, launch: LaunchSettings, hosts: FakeHosts) -> FakeReplica:
        await self.before_launch(launch)
        self.replicas.append(replica := FakeReplica(self, launch))
        replica.hosts = hosts
        return replica

    async def launch_spare(self, number: int, hosts: FakeHosts) -> FakeReplica:
        await self.before_spare(number)
        self.spares.append(spare := FakeReplica(self, WITHOUT_PLACE, number))
        spare.hosts = hosts
        return spare

    def free_copies(self, replica: int) -> None:
        self.freed.append(replica)

    async def start_lighthouse(self, attempt: int, replicas_needed: int) -> FakeLighthouse:
        await self.before_lighthouse(attempt)
        self.lighthouses.append(lighthouse := FakeLighthouse(attempt, replicas_needed))
        return lighthouse

    def __getitem__(self, replica_id: int) -> FakeReplica:
        """The newest attempt of a replica."""
        return [replica for replica in self.replicas if replica.launch.replica == replica_id][-1]

    def actions(self, replica_id: int) -> list[Action]:
        return [replica.launch.action for replica in self.replicas if replica.launch.replica == replica_id]

    def events(self, kind: type[Event]) -> list[Any]:
        return [event for event in self.log if isinstance(event, kind)]

    async def follow(self, scenario: Callable[[Run], Awaitable[None]], setup: Callable[[Run], None]) -> None:
        """Run the scenario, then have all that still train finish; whatever the end, nothing may be left."""
        complaints: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: complaints.append(context))
        setup(self)
        self.task = asyncio.create_task(self.controller.run())
        await settle()
        await scenario(self)
        await settle()
        async with asyncio.timeout(5):
            await self._end()
        error = self._error()
        gc.collect()  # has asyncio complain of exceptions that nobody took
        await settle()
        assert asyncio.all_tasks() == {asyncio.current_task()}
        assert complaints == []
        assert all(each.stopped for each in [*self.replicas, *self.spares, *self.lighthouses])
        if isinstance(error, RunFailed):
            self.reason = str(error)
        elif error is not None:
            raise error

    def _error(self) -> BaseException | None:
        """How the run ended. What it had in its hands is let go of."""
        task = self.__dict__.pop("task")
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        return error and error.with_traceback(None)

    async def _end(self) -> None:
        while not self.task.done():
            for replica_id in sorted({replica.launch.replica for replica in self.replicas}):
                if not (self[replica_id].held or self[replica_id].stopped):
                    self[replica_id].finish()
            await asyncio.wait([self.task], timeout=0.002)


def train(
    scenario: Callable[[Run], Awaitable[None]],
    *,
    setup: Callable[[Run], None] = lambda _: None,
    num_replicas: int = 3,
    min_replicas: int = 2,
    ranks: int = 1,
    **options: Any,
) -> Run:
    """The run after all of it is over: the scenario, then the end of all replicas that it left training."""

    async def follow() -> Run:
        run = Run(num_replicas, min_replicas, ranks, **options)
        await run.follow(scenario, setup)
        return run

    return asyncio.run(follow())


def differ(run: Run, outer_step: int, checksums: dict[int, int]) -> None:
    """Let the first of these replicas report the checksums with which they have entered an exchange."""
    members = {
        replica: StateFingerprint(
            attempt=run[replica].launch.attempt, step=20, lineage=1, settings=1, checksum=checksum
        )
        for replica, checksum in checksums.items()
    }
    run[min(members)].report(MembersDiffer, 0, outer_step=outer_step, members=members)


def state(replica: int, outer_step: int, rank: int = 0) -> ReplicaState:
    return ReplicaState(
        replica=replica,
        rank=rank,
        outer_step=outer_step,
        step=20 * outer_step,
        healed=False,
        global_parameters="same",
        outer_optimizer="same",
        optimizer=f"own of {replica}",
        lr=1e-3,
    )


def policy(**options: Any) -> RecoveryPolicy:
    return RecoveryPolicy(**{"backoff_seconds": 0, **options})


async def settle() -> None:
    """Return when everything has happened that follows from what the test did."""
    for _ in range(60):
        await asyncio.sleep(0)


class SavedSteps:
    """The checkpoints of a run: one, of which these replicas have a part."""

    def __init__(self, step: int = 20, replicas: tuple[int, ...] = (0, 1, 2), **fields: Any) -> None:
        self.checkpoint = RestartCheckpoint(step=step, outer_step=step // 20, replicas=replicas, **fields)
        self.verified = 0

    async def last_step(self) -> int:
        return self.checkpoint.step

    async def newest_unread(self) -> RestartCheckpoint:
        return self.checkpoint

    async def newest(self, replicas) -> RestartCheckpoint:
        self.verified += 1
        return self.checkpoint


async def nothing(_: object) -> None:
    """What happens before a launch, unless the test says otherwise."""


def ready() -> asyncio.Event:
    """An event that has happened; a test clears it to have something wait."""
    event = asyncio.Event()
    event.set()
    return event


async def fail(run: Run, replica_id: int, times: int = 1) -> None:
    """Have a replica fail in so many attempts."""
    for _ in range(times):
        run[replica_id].fail()
        await settle()


def own_copy(launch: LaunchSettings) -> CopyLocation | None:
    """Return the copies of its own that a launch may continue from."""
    return next((each.location for each in launch.sources.order if isinstance(each, OwnCopy)), None)


def needs_copy(launch: LaunchSettings) -> bool:
    """Return whether a launch has no source but its own copy."""
    return [type(each) for each in launch.sources.order] == [OwnCopy]
