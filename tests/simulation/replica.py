"""A replica as the controller drives it, living through windows, quorums and outer steps in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING

from monarch_titan.control.contracts import (
    DataPositions,
    EndEarly,
    Failure,
    JoinQuorum,
    Launch,
    Leave,
    LighthouseRestarts,
    Order,
    PeerGone,
)
from monarch_titan.control.data_positions import KnownPositions, of_rank
from monarch_titan.control.reports import QuorumFormed, QuorumRequested
from monarch_titan.training.data_position import Batches, CommittedBatches, Shards
from tests.simulation.clock import now
from tests.simulation.quorum import PATIENCE, Quorum, State, Window
from tests.simulation.reports import SAMPLES, Reports
from tests.simulation.schedule import Crash, Moment
from tests.simulation.shard import Shard
from tests.simulation.world import Broken, Part

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

MANAGER, BUILD, HEAL, COMMIT, SAVE, STOP, ASK_AGAIN = 1.0, 1.0, 0.2, 0.03, 0.3, 0.2, 0.5
"""Seconds: to join the lighthouse, to build a trainer, to take a peer's state, from a commit to the next window, to
save a checkpoint, to stop processes, and until a replica that found no state to heal from asks again."""

NOTICED = 0.3
"""Seconds until a death is noticed; what was sent before it arrives first, if it does."""

COMMIT_RETRIES = 3

FEW = 2 * SAMPLES
"""A replica passes over no more than two windows: of those that it took and could not report."""


class SimulatedReplica:
    """One attempt of a replica.

    Args:
        build: seconds that it takes to build a trainer, which a spare has behind it.
    """

    def __init__(self, cluster: Cluster, launch: Launch, build: float = BUILD) -> None:
        self.cluster, self.launch, self._build = cluster, launch, build
        self.lighthouse_attempt = launch.lighthouse_attempt
        self.states: list[State] = []
        """All that it has had, the present one last."""
        self.step = 0
        self._part = cluster.parts[launch.replica] if launch.sources.load_step else None
        self._begin()
        self.held = self.stopped = self.released = False
        self.died_at: float | None = None
        self.cause = ""
        self._quorum: Quorum | None = None
        self._failed_in_a_row = 0
        self.reports = Reports(self)
        self._commands: asyncio.Queue[asyncio.Future[None] | None] = asyncio.Queue()
        self._ended: asyncio.Future[Failure | None] = asyncio.get_running_loop().create_future()
        self._gone = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def _begin(self) -> None:
        """Be where a replica is that was launched so."""
        own, part, replicas = self.launch.replica, self._part, self.cluster.schedule.replicas
        self._positions = [KnownPositions(of_rank(self.launch.positions, rank)) for rank in self.ranks]
        self._loaders: list[Shard] = []
        self._seen = CommittedBatches(replicas, own)
        begin = part.sample if part is not None else 0
        self.data = [
            Shards(self._load(own, rank, begin), self._seen, self._loads(rank), self._positions[rank])
            for rank in self.ranks
        ]
        if self.launch.sources.heals:
            return
        self.take(part.state if part is not None else State.first(replicas))
        if part is not None:
            self.step = SAMPLES * part.windows_trained

    def _load(self, shard: int, rank: int, begin: int = 0) -> Batches:
        self._loaders.append(loader := Shard(shard, rank, begin))
        return Batches(loader, begin, shard=shard)

    def _loads(self, rank: int) -> Callable[[int], Batches]:
        return lambda shard: self._load(shard, rank)

    def take(self, state: State) -> None:
        """Have this state from now on."""
        self.states.append(state)
        who = {"readers": state.readers, "missed": state.missed}
        self._seen.load_state_dict({"counts": state.counts, "lineage": "", **who})

    @property
    def position(self) -> tuple[int, int]:
        """The shard that all ranks read, and samples that each has drawn of it."""
        found = {(data.present.shard, data.present.drawn) for data in self.data}
        assert len(found) == 1, f"ranks torn apart: {found}"
        return found.pop()

    @property
    def windows_trained(self) -> int:
        return self.step // SAMPLES

    async def _window(self) -> Window:
        """Train a window, and return its samples."""
        for _ in range(SAMPLES):
            await asyncio.sleep(self.cluster.schedule.window_seconds[self.launch.replica] / SAMPLES)
            shard, sample = self.position
            drawn = [next(data) for data in self.data]
            assert drawn == [(shard, rank, sample) for rank in self.ranks], f"drawn {drawn} at sample {sample}"
            self.step += 1
            self.reports.step()
        shard, end = self.position
        return Window(shard, self.data[0].present.began, end)

    @property
    def state(self) -> State | None:
        """What a peer could heal from."""
        return self.states[-1] if self.states else None

    @property
    def ranks(self) -> range:
        return range(self.cluster.schedule.ranks)

    @property
    def dead(self) -> bool:
        return self.died_at is not None

    # What the controller calls ---------------------------------------------------------------------------------------

    async def run(self) -> Failure | None:
        self._task = asyncio.create_task(self._live())
        return await self._ended

    async def tell(self, order: Order) -> None:
        match order:
            case JoinQuorum():
                await self._attend()
            case LighthouseRestarts(attempt):
                self.lighthouse_attempt = attempt
                self.cluster.quorums.look()
            case PeerGone(replica, attempt):
                peers = [r for r in self.cluster.replicas if (r.launch.replica, r.launch.attempt) == (replica, attempt)]
                assert all(peer.dead for peer in peers), f"replica {replica} attempt {attempt} is not gone"
            case DataPositions(positions):
                for rank, known in enumerate(self._positions):
                    known.learn(of_rank(positions, rank))
            case EndEarly():
                pass  # a simulated window cannot be cut; the quorum after it is too small
            case Leave():
                self._commands.put_nowait(None)
            case _:
                raise NotImplementedError("no schedule has it")

    async def _attend(self) -> None:
        attended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._commands.put_nowait(attended)
        gone = asyncio.create_task(self._gone.wait())
        await asyncio.wait([attended, gone], return_when=asyncio.FIRST_COMPLETED)
        gone.cancel()

    async def stop(self) -> None:
        self._gone.set()
        self._end_process()
        await asyncio.sleep(STOP)
        self.stopped = True

    # Death -----------------------------------------------------------------------------------------------------------

    def die(self, cause: str = "killed") -> None:
        """All processes of the replica end now."""
        if self.dead or self.released:
            return
        self.cause = cause
        self._end_process()
        asyncio.get_running_loop().call_later(NOTICED, self._notice)

    def _end_process(self) -> None:
        if not self.dead:
            self.died_at = now()
            self.cluster.quorums.lose(self)
        if self._task is not None:
            self._task.cancel()
        if self._quorum is not None:
            self._quorum.lose_member()

    def _notice(self) -> None:
        if not self._ended.done():
            self._ended.set_result(Failure(cause=self.cause))

    @contextlib.contextmanager
    def moment(self, moment: Moment) -> Generator[None]:
        """Be at a moment; if the schedule says so, die in it."""
        death = self.cluster.world.death(self.launch.replica, moment)
        timer = None if death is None else asyncio.get_running_loop().call_later(death.after, self.die)
        try:
            yield
        finally:
            if timer is not None:
                timer.cancel()

    # Life ------------------------------------------------------------------------------------------------------------

    async def _live(self) -> None:
        try:
            await self._train()
        except (Broken, TimeoutError) as error:
            self.die(str(error))
        except (AssertionError, RuntimeError) as error:  # what must not happen, of ours and of Batches
            self.cluster.complaints.append(f"replica {self.launch.replica}: {error!r}")
            self.die(str(error))
        else:
            self.released = True
            if not self._ended.done():
                self._ended.set_result(None)

    async def _train(self) -> None:
        schedule = self.cluster.schedule
        self.reports.started()
        with self.moment(Moment.START):
            await asyncio.sleep(MANAGER)
            self.cluster.quorums.beat(self)
            await asyncio.sleep(self._build)
        if self.state is not None and self._part is not None:
            self.reports.position(self.state)
            for rank, data in enumerate(self.data):
                for shard, positions in self._part.positions[rank].items():
                    known = self._positions[rank]
                    known.learn({shard: {**known.of(shard), **positions}})
                data.resume(self._part.positions[rank])
        finished = self.state is None and await self._outer_step(None)
        while not finished and self.states[-1].outer_step < schedule.outer_steps:
            with self.moment(Moment.WINDOW):
                window = await self._window()
            finished = await self._outer_step(window)
        await self._wait_for_peers()

    async def _wait_for_peers(self) -> None:
        self.held = True
        self.reports.finished()
        with self.moment(Moment.HELD):
            command = await self._commands.get()
        while command is not None:
            try:
                with self.moment(Moment.ATTENDING):
                    if await self._join():
                        self.reports.finished()
            finally:
                if not command.done():
                    command.set_result(None)
            with self.moment(Moment.HELD):
                command = await self._commands.get()

    async def _outer_step(self, window: Window | None) -> bool:
        """Take an outer step, with as many quorums as it needs; whether the peers had finished, or are too few."""
        state = None
        while state is None:
            healed = await self._join()
            assert self._quorum is not None and self.state is not None
            quorum = self._quorum
            if (healed and quorum.source_for(self).held) or len(quorum.members) < self.cluster.schedule.needed(1):
                return True
            if healed:
                window = None  # it is not of these parameters: its samples are drawn anew
                self.jump(Shards.rejoin)
            with self.moment(Moment.OUTER_STEP):
                state = await quorum.reduce(self, window)
            self._quorum = None
            self._failed_in_a_row = 0 if state is not None else self._failed_in_a_row + 1
            if self._failed_in_a_row > COMMIT_RETRIES:
                raise Broken("outer steps did not commit")
            if state is not None:
                self.take(state)
                self.reports.commit(state)
            self.reports.outer_step(committed=state is not None, contributed=window is not None)
        self.jump(Shards.begin_window)
        with self.moment(Moment.COMMITTED):
            await asyncio.sleep(COMMIT)
        await self._save(state, len(quorum.members))
        return False

    def jump(self, jump: Callable[[Shards], None]) -> None:
        """Go on elsewhere in the data. Passing over more than a few samples takes long where they are tokenized, and is
        only for shards whose places were lost with a checkpoint."""
        before = sum(loader.drawn for loader in self._loaders)
        for data in self.data:
            jump(data)
        passed = (sum(loader.drawn for loader in self._loaders) - before) / len(self.data)
        parts, replicas = self.cluster.parts, self.cluster.schedule.num_replicas
        lost = any(crash.lost for crash in self.cluster.schedule.of(Crash)) or 0 < len(parts) < replicas
        if passed > FEW and not lost:
            self.cluster.complaints.append(f"replica {self.launch.replica} passes over {passed} samples")

    async def _save(self, state: State, members: int) -> None:
        """Save a checkpoint where one is due, and at the end."""
        every, disk = self.cluster.schedule.checkpoint_every, self.cluster.world.disk
        if every and (self.windows_trained % every == 0 or self.windows_trained == self.cluster.schedule.outer_steps):
            disk.begin(self.launch.replica, self.windows_trained)
            with self.moment(Moment.SAVING):
                await asyncio.sleep(SAVE)
            part = Part(
                state=state,
                windows_trained=self.windows_trained,
                sample=self.data[0].own.drawn,
                positions=[data.loader_states() for data in self.data],
                members=members,
            )
            disk.seal(self.launch.replica, part)

    async def _join(self) -> bool:
        """Wait for a quorum, and for one with a state to give where this replica needs it; whether it healed."""
        deadline = now() + PATIENCE
        while True:
            if not self.held:
                self.reports.tell(QuorumRequested)
            with self.moment(Moment.QUORUM):
                quorum = self._quorum = await self.cluster.quorums.ask(self)
            healed = quorum.is_behind(self) and await self._heal(quorum)
            if not self.held:
                self.reports.tell(QuorumFormed, has_state=self.state is not None)
            if self.state is not None:
                return healed
            if now() > deadline:
                raise TimeoutError("no peer was available to heal from")
            await asyncio.sleep(ASK_AGAIN)

    async def _heal(self, quorum: Quorum) -> bool:
        """Take a peer's state. A quorum of which a member is gone gives none, and who has none asks for another one."""
        source = quorum.source_for(self)
        state, step = source.state, source.step
        assert state is not None
        lost = any(member.dead for member in quorum.members)
        if not lost:
            with self.moment(Moment.HEALING):
                await asyncio.sleep(HEAL)
        if lost or source.dead:
            if self.state is not None:
                raise Broken("could not take the state of a peer")
            return False
        self.take(state)
        self.step = step
        return True
