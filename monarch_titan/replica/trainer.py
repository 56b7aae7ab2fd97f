"""The actor in each rank's process, which builds and runs the trainer."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import os
import signal
import sys
import threading
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch.actor import Actor, Channel, Port, concurrent_endpoint, current_rank
from setproctitle import setproctitle

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control.contracts import RANKS_PER_GPU, LaunchSettings, Order
from monarch_titan.control.data_interface import select_gloo_interface
from monarch_titan.control.events import CodeWarning, Event
from monarch_titan.control.folder.event_backlog import EventBacklog
from monarch_titan.control.trainer_reports import CodeRefused, TrainerReport
from monarch_titan.host.orphan_checkpoint import AGENT_SOCKET, follow_agent
from monarch_titan.host.processes import pid_namespace
from monarch_titan.host.rank_forks import allow_forks
from monarch_titan.host.stacks import enable_dumps
from monarch_titan.launch.contracts import ADDRESS
from monarch_titan.launch.network.probe import ProbeAddress
from monarch_titan.replica.hangs import save_flight_record
from monarch_titan.replica.rank_runner import DEBUG_ADVICE, RankFailure, RankRunner
from monarch_titan.replica.relay import through_guard
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import lossy
from monarch_titan.runtime.frozen_sources import FrozenSources
from monarch_titan.runtime.log_times import stamp_in_utc
from monarch_titan.runtime.rotation import RotatedLog
from monarch_titan.runtime.tasks import run_in_thread
from monarch_titan.runtime.timeouts import RETRANSMIT_SECONDS
from monarch_titan.titan import compat, installed

if TYPE_CHECKING:
    from monarch_titan.titan.user_code.agreement import OwnValues, Values


@dataclass(frozen=True, kw_only=True, slots=True)
class TrainerSetup:
    """The startup settings of a trainer that do not depend on its replica."""

    config: bytes
    """The packed MonarchTrainer.Config. Unpacking imports TorchTitan, so the CPU device must be installed first."""
    sources: FrozenSources = field(default_factory=FrozenSources)
    lighthouse: str
    """URL of the lighthouse. On a cluster it is empty until the ReplicaActor fills in its relay."""
    controller_timeout_seconds: float
    stall_timeout_seconds: float
    """Heartbeat timeout until the rank's first heartbeat sets another."""
    spare: int | None
    """Number of the spare, or None if launched as a replica."""
    dump_folder: Path
    """The run's output folder."""
    log_bytes: int
    """Size at which a rank's log is rotated."""
    probes: tuple[ProbeAddress | None, ...] = (None,)
    """The probe server of each host, or None if it has none."""
    manager_port: int = 0
    """Port of TorchFT's manager in rank 0. Peers reach it through the ReplicaActor's TLS relay. 0 on a single host."""

    def folder(self, launch: LaunchSettings | None) -> Path:
        """Return the output folder of a replica, or of a spare that is not yet assigned."""
        run = RunFolder(self.dump_folder)
        return run.spare(self.spare or 0) if launch is None else run.replica(launch.replica)


@dataclass(frozen=True, slots=True)
class AgreementRequest:
    """A rank's report of its values, with the port for the controller's answer."""

    report: OwnValues
    port: Port[Any]


def log_path(folder: Path, rank: int) -> Path:
    """Return the path of a rank's log."""
    return folder / f"rank_{rank}.log"


class TrainerActor(Actor):
    """Runs a MonarchTrainer on a separate thread and answers the controller meanwhile."""

    def __init__(self, setup: TrainerSetup, launch: LaunchSettings | None, port: Port[Any]) -> None:
        self.setup = setup
        self.port = port
        self.port_lock = threading.Lock()  # a port raises "Already borrowed" while another thread sends through it
        self.held: dict[int, list[object]] = {}
        """Thread -> the messages that it has reported within ``_in_one_message``."""
        self.rank = current_rank().rank
        self.runner = RankRunner(self.rank, launch, self._report, self._become_replica)
        self.place: Any = None  # a ReplicaAssignment, once the libraries are loaded
        self.loaded = threading.Event()
        self.actor_context: contextvars.Context | None = None
        """The context variables of the endpoint that trains."""
        self.log: RotatedLog | None = None
        self.breakpoints: set[str] = set()
        """The places of those that were reported."""
        self.backlog = EventBacklog(setup.dump_folder, setup.controller_timeout_seconds + RETRANSMIT_SECONDS)
        # build() and train() must share one thread: torch keeps modes of autograd and of device meshes per thread.
        self.thread = ThreadPoolExecutor(1, thread_name_prefix="trainer")

    @concurrent_endpoint
    async def process(self) -> tuple[str, int]:
        """Return the PID namespace and the PID of this process."""
        return pid_namespace(), os.getpid()

    @concurrent_endpoint
    async def train(self) -> RankFailure | None:
        """Train until released. Return the cause of a failure, or None on success."""
        self.actor_context = contextvars.copy_context()
        self.loop = asyncio.get_running_loop()
        if AGENT_SOCKET in os.environ:
            self.following = asyncio.create_task(follow_agent(os.environ[AGENT_SOCKET], self._end_as_orphan))
        with upstream.signal_handlers_skipped(self._note_handler):
            return await self.loop.run_in_executor(self.thread, self._train)

    def _train(self) -> RankFailure | None:
        enable_dumps()
        sys.breakpointhook = self._skip_breakpoint  # Monarch's would start one debug server per rank, on the same port
        select_gloo_interface()
        folder = self.setup.folder(self.runner.launch)
        self._redirect_output(folder)
        return self.runner.train(lambda: self._build(folder))

    def _build(self, folder: Path) -> Any:
        self.setup.sources.install(RunFolder(self.setup.dump_folder).late_sources)
        import monarch_titan.host.preload  # noqa: F401
        from monarch_titan.titan.hf.hub_requests import share_hub_requests
        from monarch_titan.titan.rank_setup import CodeUnfit, unpack
        from monarch_titan.titan.stepping.observability import limit_structured_log, number_traces_by
        from monarch_titan.titan.user_code.calls import ELASTIC
        from monarch_titan.training.trainer import rank_of

        if os.environ[ADDRESS] == upstream.LOOPBACK:
            upstream.bind_to_loopback()
        elif self.setup.manager_port:
            upstream.hide_manager_server(self.setup.manager_port)
            upstream.reach_managers(through_guard)
        # NCCL and RCCL refuse two ranks on one GPU, unless they seem to be on two hosts.
        if RANKS_PER_GPU in os.environ:
            os.environ["NCCL_HOSTID"] = str(os.getpid())
        allow_forks()
        os.environ.update(ELASTIC, TORCHELASTIC_RUN_ID=self.setup.dump_folder.name)
        launch = self.runner.launch
        os.environ["TORCHELASTIC_RESTART_COUNT"] = str(0 if launch is None else launch.attempt)
        installed.compat().start_logging()
        stamp_in_utc()
        limit_structured_log(self.setup.log_bytes)
        shared_files.refresh_from_root(RunFolder(self.setup.dump_folder).assets)
        share_hub_requests(
            RunFolder(self.setup.dump_folder).hub_answers, lambda why: self._report(CodeWarning(reason=why))
        )
        try:
            config = unpack(self.setup.config, self.setup.dump_folder, self._agree)
        except CodeUnfit as error:
            if launch is not None:  # no restart would help
                ids = {"replica": launch.replica, "attempt": launch.attempt, "rank": self.rank}
                self._report(CodeRefused(**ids, reason=str(error)))
            raise
        stamp_in_utc()  # the user's module may have set up the log anew
        config.dump_folder = str(folder)
        compat.start_structured_log(config)
        logging.getLogger("monarch_titan").setLevel(logging.INFO)
        if self.setup.spare is not None:
            setproctitle(f"monarch-titan: spare {self.setup.spare} rank {self.rank}")
        self.place = self.runner.place_for(config)
        self.loaded.set()
        trainer = config.build(place=self.place)
        number_traces_by(lambda: rank_of(trainer).step, config)
        return trainer

    def _agree(self, report: OwnValues) -> Values:
        """Ask the controller. Outside the actor's context, Monarch would make this process a client of its own."""

        async def ask() -> Values:
            port, answers = Channel.open()
            self._send(AgreementRequest(report, port))
            return await answers.recv()

        assert self.actor_context is not None
        return self.actor_context.copy().run(asyncio.run_coroutine_threadsafe, ask(), self.loop).result()

    def _skip_breakpoint(self, *_: object, **__: object) -> None:
        caller = sys._getframe(1)
        place = f"{Path(caller.f_code.co_filename).name}:{caller.f_lineno}"
        reason = f"breakpoint() at {place} is skipped, because a rank has no terminal: {DEBUG_ADVICE}"
        if place not in self.breakpoints:
            self.breakpoints.add(place)
            self._report(CodeWarning(reason=reason))

    def _note_handler(self, number: int) -> None:
        remedy = "the run itself saves on SIGTERM and SIGUSR1, and a callback can call save_all() or end_all()"
        logging.getLogger(__name__).warning('the handler of "%s" is skipped: %s', signal.strsignal(number), remedy)

    def _become_replica(self, launch: LaunchSettings) -> dict[str, Any]:
        """Give this process the title and the log of its replica, and return its fields of the context."""
        folder = self.setup.folder(launch)
        setproctitle(f"monarch-titan: replica {launch.replica} rank {self.rank}")
        self._redirect_output(folder)
        return {
            "lighthouse": self.setup.lighthouse,
            "hostname": os.environ[ADDRESS],
            "dump_folder": str(folder),
            "actor": self.actor_context,
            "in_one_message": self._in_one_message,
        }

    def _redirect_output(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.log = RotatedLog(log_path(folder, self.rank), self.setup.log_bytes)
        # A failed log write must not break the server that sends state to peers.
        sys.stdout = lossy(1)
        sys.stderr = lossy(2)

    # While it trains -----------------------------------------------------------------------------------------------

    def _report(self, message: Event | TrainerReport) -> None:
        """Send a message to the controller, from any thread. Monarch queues it while the controller is away."""
        self._send(message)
        if isinstance(message, Event):
            self.backlog.add(message)

    def _send(self, message: object) -> None:
        if (held := self.held.get(threading.get_ident())) is not None:
            held.append(message)
            return
        with self.port_lock:
            self.port.send(message)

    @contextlib.contextmanager
    def _in_one_message(self) -> Generator[None]:
        """Send this thread's reports when the block ends. Each message of Monarch costs the controller 0.6 ms."""
        self.held[threading.get_ident()] = []
        try:
            yield
        finally:
            if messages := self.held.pop(threading.get_ident()):
                self._send(messages)

    async def _end_as_orphan(self) -> bool:
        busy = self.runner.end_as_orphan()
        await asyncio.to_thread(self.backlog.write)
        return busy

    @concurrent_endpoint
    async def ready(self) -> None:
        """Wait until a spare is built as far as possible without an assignment."""
        await asyncio.to_thread(self._wait_until_built)

    def _wait_until_built(self) -> None:
        self.loaded.wait()
        self.place.awaited.wait()  # until the trainer needs its assignment

    @concurrent_endpoint
    async def assign(self, launch: LaunchSettings) -> None:
        """Assign this spare to a replica."""
        self.runner.assign(launch)

    @concurrent_endpoint
    async def tell(self, order: Order) -> None:
        """Execute an order of the controller."""
        await self.runner.tell(order)

    @concurrent_endpoint
    async def send_heartbeats(self, port: Any, interval: float) -> None:
        """Send a Heartbeat every ``interval`` seconds, and rotate the log if needed. Never returns.

        A heartbeat carries the rank's hang timeouts. So the first is sent right after the imports, before any hang.
        """
        port.return_undeliverable = False  # a heartbeat that came back from a closed port would fail this actor
        await asyncio.to_thread(self.loaded.wait)
        progress = self.place.progress
        lock = threading.Lock()

        def send() -> None:
            with lock:
                port.send(progress.heartbeat())

        progress.announce_with(send)
        while True:
            send()
            if self.log is not None:
                self.log.rotate_if_large()
            await asyncio.sleep(interval)

    @concurrent_endpoint
    async def leave_quorum(self) -> None:
        """Stop the heartbeats to the lighthouse."""
        await self.runner.leave_quorum()

    @concurrent_endpoint
    async def save_flight_record(self, folder: Path) -> None:
        """Save this rank's recent collectives. This runs on a thread, because a hung GPU can block it."""
        await run_in_thread(lambda: save_flight_record(folder / f"rank_{self.rank}"))
