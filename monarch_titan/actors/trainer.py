"""One rank's process: builds the trainer and trains."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import multiprocessing
import os
import pickle
import sys
import tempfile
import threading
import traceback
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from monarch.actor import Actor, Channel, concurrent_endpoint, current_rank
from setproctitle import setproctitle

from monarch_titan import titan, upstream
from monarch_titan.actors.process_exit import place_of_processes
from monarch_titan.control.contracts import (
    DataPositions,
    EndEarly,
    JoinQuorum,
    Launch,
    Leave,
    LighthouseRestarts,
    Order,
    PeerGone,
)
from monarch_titan.control.data_positions import KnownPositions, of_rank
from monarch_titan.control.files import Log, lossy
from monarch_titan.errors import one_line
from monarch_titan.launch.contracts import ADDRESS


@dataclass(frozen=True, kw_only=True, slots=True)
class Setup:
    """What all trainers are started with, whatever replica they are or will be."""

    config: bytes
    """Pickled MonarchTrainer.Config: unpickling imports TorchTitan, which must come after the CPU device."""
    lighthouse: str
    stall_timeout_seconds: float
    """Longest time that a rank may give no sign of life until it says something else."""
    spare: int | None
    """Number of the spare, None for what is launched as a replica."""
    dump_folder: Path
    """Of the run."""
    log_bytes: int
    """From which on a rank's log is begun anew."""

    def folder(self, launch: Launch | None) -> Path:
        """Where a replica writes, and a spare until it has a place."""
        return self.dump_folder / (f"spare_{self.spare}" if launch is None else f"replica_{launch.replica}")


@dataclass(frozen=True, kw_only=True, slots=True)
class Cause:
    """Why a rank has stopped training."""

    text: str
    """In one line."""
    timed_out: bool = False
    """It may have waited for another rank."""


def log_path(folder: Path, rank: int) -> Path:
    """Where a rank's output goes."""
    return folder / f"rank_{rank}.log"


class TrainerActor(Actor):
    """Runs a MonarchTrainer in a thread of its own and answers the controller meanwhile."""

    def __init__(self, setup: Setup, launch: Launch | None, port: Channel) -> None:
        self.setup, self.launch, self.port = setup, launch, port
        self.rank = current_rank().rank
        self.lighthouse_attempt = 0 if launch is None else launch.lighthouse_attempt
        self.place: Any = None  # training.replica.Place, once the libraries are loaded
        self.loaded = threading.Event()
        self.context: Any = None  # its ReplicaContext, once it is given
        self.positions = KnownPositions({} if launch is None else of_rank(launch.positions, self.rank))
        self.giving = threading.Lock()
        self.log: Log | None = None
        # build() and train() must share one thread: torch keeps modes of autograd and of device meshes per thread.
        self.thread = ThreadPoolExecutor(1, thread_name_prefix="trainer")

    @concurrent_endpoint
    async def process(self) -> tuple[str, int]:
        """Where it runs, see ``place_of_processes``, and its id."""
        return place_of_processes(), os.getpid()

    @concurrent_endpoint
    async def train(self) -> Cause | None:
        """Train until released; the cause when that failed, None when it did not."""
        return await asyncio.get_running_loop().run_in_executor(self.thread, self._train)

    @concurrent_endpoint
    async def ready(self) -> None:
        """Return when a spare has built what it can without a place."""
        await asyncio.to_thread(self._wait_until_built)

    def _wait_until_built(self) -> None:
        self.loaded.wait()
        self.place.awaited.wait()

    @concurrent_endpoint
    async def assign(self, launch: Launch) -> None:
        """Be a rank of this replica from now on, or as soon as the libraries are loaded."""
        self.launch = launch
        self.positions.learn(of_rank(launch.positions, self.rank))
        self.lighthouse_attempt = max(self.lighthouse_attempt, launch.lighthouse_attempt)
        self._give_place()

    @concurrent_endpoint
    async def tell(self, order: Order) -> None:
        """Follow an order; of what concerns a trainer that is there, one that is not yet needs to know nothing."""
        match order:
            case LighthouseRestarts(attempt):
                self.lighthouse_attempt = attempt
                if self.context is not None:
                    self.context.lighthouse_attempt = attempt
            case DataPositions(positions):
                self.positions.learn(of_rank(positions, self.rank))
            case PeerGone(replica, attempt) if self.context is not None:
                from monarch_titan.training.process_groups import member_name

                # Whoever waits for it lets go, which takes NCCL seconds; this thread says meanwhile that we live.
                await asyncio.to_thread(self.context.members.gone, member_name(replica, attempt))
            case EndEarly() if self.context is not None:
                self.context.end_requested = True
            case JoinQuorum():
                attended: Future[None] = Future()
                self.context.commands.put(attended)
                await asyncio.wrap_future(attended)
            case Leave():
                self.context.commands.put(None)

    @concurrent_endpoint
    async def sign(self) -> Any:
        """A sign of life, training.progress.Sign; None as long as the libraries are being loaded."""
        if self.log is not None:
            self.log.turn()
        return None if self.place is None else self.place.progress.sign()

    @concurrent_endpoint
    async def first_sign(self) -> Any:
        """The first sign of life, as soon as the libraries are loaded."""
        await asyncio.to_thread(self.loaded.wait)
        return self.place.progress.sign()

    @concurrent_endpoint
    async def leave_quorum(self) -> None:
        """The replica has failed and must not look alive to the lighthouse until all its processes are gone."""
        if self.context is not None and self.context.leave_quorum is not None:
            await asyncio.to_thread(self.context.leave_quorum)

    def _train(self) -> Cause | None:
        folder = self.setup.folder(self.launch)
        self._redirect_output(folder)
        try:
            trainer = self._build(folder)
        except BaseException as error:  # also a user's sys.exit, and torch's for checkpoints: see upstream.root_of
            return _cause(error)
        try:
            trainer.train()
        except BaseException as error:
            if trainer.manager is not None:
                trainer.manager.shutdown(wait=False)  # a dead replica must not look alive to the lighthouse
            return _cause(error)
        trainer.close()
        for worker in multiprocessing.active_children():  # of dataloaders: nothing else ends them here
            worker.terminate()
        return None

    def _redirect_output(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.log = Log(log_path(folder, self.rank), self.setup.log_bytes)
        # What serves a state to a peer would fail at a line that it cannot log.
        sys.stdout, sys.stderr = lossy(1), lossy(2)

    def _build(self, folder: Path) -> Any:

        import monarch_titan.actors.preload  # noqa: F401
        from monarch_titan.training.context import Assignment, Progress

        if os.environ[ADDRESS] == upstream.LOOPBACK:
            upstream.stay_on_this_machine()
        multiprocessing.set_forkserver_preload(["monarch_titan.actors.dataloader_worker"])
        # Its sockets go where the run's are: a trainer that is killed removes none, and their names must be short.
        sockets = tempfile.mkdtemp(prefix="pymp-", dir=os.environ["XDG_RUNTIME_DIR"])
        multiprocessing.current_process()._config["tempdir"] = sockets  # type: ignore[attr-defined]
        config = pickle.loads(self.setup.config)
        config.dump_folder = str(folder)
        titan.start_logging(config)
        logging.getLogger("monarch_titan").setLevel(logging.INFO)
        if self.setup.spare is not None:
            setproctitle(f"monarch-titan: spare {self.setup.spare} rank {self.rank}")
        self.place = Assignment(Progress(config.monarch.recovery))
        self.loaded.set()
        self._give_place()
        return config.build(place=self.place)

    def _give_place(self) -> None:
        """Give the trainer its place once both are there; called after either has come, from the thread it came in."""
        with self.giving:
            if self.place is None or self.launch is None or self.context is not None:
                return
            from monarch_titan.training.context import ReplicaContext

            launch, folder = self.launch, self.setup.folder(self.launch)
            setproctitle(f"monarch-titan: replica {launch.replica} rank {self.rank}")
            self._redirect_output(folder)
            self.context = ReplicaContext(
                replica=launch.replica,
                attempt=launch.attempt,
                rank=self.rank,
                lighthouse=self.setup.lighthouse,
                lighthouse_attempt=self.lighthouse_attempt,
                hostname=os.environ[ADDRESS],
                dump_folder=str(folder),
                report=self.port.send,
                load_step=launch.load_step,
                heals=launch.heals,
                positions=self.positions,
                progress=self.place.progress,
            )
            self.place.give(self.context)


def _cause(error: BaseException) -> Cause:
    """One line for the user; the traceback goes to the log."""
    with contextlib.suppress(OSError):  # a full disk must not take the place of what went wrong
        traceback.print_exception(error)
    cause = upstream.root_of(error)
    return Cause(text=one_line(cause), timed_out=isinstance(cause, TimeoutError))
