"""The host agent, which a scheduler runs on each host of a replica to start processes for the controller.

The agent connects to the controller, so a job's hosts need not be known in advance. Training continues while the
controller is unreachable. If it has died or stays away, the trainers save a checkpoint. The agent then kills them,
keeps its fork server and waits for a new controller.

After SIGTERM, an agent that the controller has told to stay keeps serving until a checkpoint is saved. Any other
agent exits. SIGHUP and SIGUSR1 count as SIGTERM.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Callable, Coroutine
from enum import Enum, auto
from pathlib import Path
from typing import Any

from monarch_titan import upstream
from monarch_titan.checkpoints.bucket.mover import run_mover
from monarch_titan.errors import one_line
from monarch_titan.float8 import compiled
from monarch_titan.host.forkserver import PRELOADED, ForkServer
from monarch_titan.host.forkserver_client import SessionCleaner
from monarch_titan.host.host_check import KERNELS, GpuCheck, identity, unmet_requirement
from monarch_titan.host.job_end import JobEnd
from monarch_titan.host.orphan_checkpoint import AGENT_SOCKET, LocalRanks
from monarch_titan.host.probe_server import ProbeServer
from monarch_titan.host.processes import container_memory_kills, watched
from monarch_titan.host.rdma_cards import rdma_fault
from monarch_titan.host.services import HostServices
from monarch_titan.installation.versions import running
from monarch_titan.launch.agents import certificates
from monarch_titan.launch.agents.agent_connection import (
    AgentConnection,
    ConnectionLost,
    ControllerEndpoint,
    NotOurController,
)
from monarch_titan.launch.agents.leases import SessionLease, starting_stamp
from monarch_titan.launch.agents.session import AgentSession, ReliableSession, monarch_timeouts
from monarch_titan.launch.contracts import ADDRESS, host_name, job_log, job_owner, other_reserved_port
from monarch_titan.launch.gpu_variables import set_gpu_environment
from monarch_titan.launch.network.interfaces import NoInterface
from monarch_titan.runtime import shared_files, stop_signals
from monarch_titan.runtime.addresses import host_port
from monarch_titan.runtime.file_io import lossy, raise_open_file_limit
from monarch_titan.runtime.tasks import first_result
from monarch_titan.runtime.timeouts import (
    CONTROLLER_WAIT_SECONDS,
    RETEST_SECONDS,
    RUN_OVER_SECONDS,
    SILENCE_SECONDS,
    START_SECONDS,
)

TOO_SMALL = "OOMKilled: the memory limit of its container is too small even to load the libraries"


async def serve(folder: Path, job: str | None) -> int:
    """Serve the run in ``folder`` and return the exit code. Without ``job``, join until the run ends."""
    shared_files.refresh_from_root(folder)
    if not shared_files.exists(folder):
        print(f"this host cannot find the run's folder {folder}", flush=True)
        return 1
    raise_open_file_limit()
    stop = asyncio.Event()

    def on_signal() -> None:
        stop_signals.announce()
        stop.set()

    with stop_signals.owning(upstream.socket_folder()):
        for number in stop_signals.handled():
            asyncio.get_running_loop().add_signal_handler(number, on_signal)
        return await _serve_until(stop, folder, job)


async def _serve_until(stop: asyncio.Event, folder: Path, job: str | None) -> int:
    """Serve one controller after another, end a job that has lost its use, and return the exit code."""
    job_end = JobEnd(folder)
    agent = HostAgent(folder, job, stop)
    watching = asyncio.create_task(job_end.watch(agent.hears_controller, stop))
    try:
        end = await _serve_controllers(agent, stop, folder, job)
    finally:
        watching.cancel()
        agent.close()
    await job_end.carry_out(has_given_up=end in (_End.RUN_OVER, _End.NO_CONTROLLER))
    return int(end in (_End.REFUSED, _End.NO_CONTROLLER))


class _End(Enum):
    """The reason why an agent exits."""

    RELEASED = auto()
    STOPPED = auto()
    REFUSED = auto()
    RUN_OVER = auto()
    NO_CONTROLLER = auto()


async def _serve_controllers(agent: HostAgent, stop: asyncio.Event, folder: Path, job: str | None) -> _End:
    last_connected = time.monotonic()
    last_reason = ""
    starting = starting_stamp(folder)
    while not stop.is_set():
        if (connected := await _connect(folder)) is not None:
            if (reason := await agent.work(*connected)) is None:
                return _End.RELEASED
            if reason != last_reason:
                print(time.strftime("%X"), reason, flush=True)
            if agent.is_refused:
                return _End.REFUSED
            last_reason = reason
            last_connected = time.monotonic()
        elif last_reason and ControllerEndpoint.is_removed(folder):
            return _End.RUN_OVER  # this host has missed its release
        elif job and time.monotonic() - last_connected > RUN_OVER_SECONDS and ControllerEndpoint.is_removed(folder):
            return _End.RUN_OVER  # the run was stopped while this host started
        elif (stamp := starting_stamp(folder)) != starting:
            starting = stamp
            last_connected = time.monotonic()
        elif time.monotonic() - last_connected > CONTROLLER_WAIT_SECONDS:
            print(f"no controller answered for {CONTROLLER_WAIT_SECONDS:g} s, see {folder}/hosts.json", flush=True)
            return _End.NO_CONTROLLER
        await asyncio.sleep(0.5)
    return _End.STOPPED


async def _connect(folder: Path) -> tuple[AgentConnection, ControllerEndpoint] | None:
    """Connect to the controller; return None if there is none at the moment."""
    try:
        with shared_files.without_retries():
            endpoint = ControllerEndpoint.read(folder)
        if endpoint is None:
            return None
        return await endpoint.connect(), endpoint
    except NotOurController as error:
        _print_once(str(error))
        return None
    except OSError:
        return None


def _temporary_cache() -> Path | None:
    """Return this host's folder for compiled code, or None if its temporary folder cannot have one.

    Its name has the host's, because a site's ``TMPDIR`` may be shared. It stays for the user's next job.
    """
    folder = Path(tempfile.gettempdir(), f"monarch-titan-cache-{os.getuid()}-{host_name()}")
    with contextlib.suppress(OSError):
        folder.mkdir(mode=0o700, exist_ok=True)
        # Ranks load libraries from it.
        if folder.lstat().st_uid == os.getuid() and not os.statvfs(folder).f_flag & os.ST_NOEXEC:
            return folder
    return None


@functools.cache
def _print_once(line: str) -> None:
    print(time.strftime("%X"), line, flush=True)


class HostAgent:
    """Runs this host's services and Monarch's worker.

    Args:
        stop: set when the scheduler stops the job.
    """

    def __init__(self, folder: Path, job: str | None, stop: asyncio.Event) -> None:
        self._folder = folder
        self._job = job
        self._stop = stop
        log = folder / "hosts" / f"{job_owner(job) if job else socket.gethostname()}.forkserver.log"
        self._fork_server = ForkServer(PRELOADED, log)
        self._fallbacks: dict[str, str] = {}
        self._services = HostServices(self._fork_server, shared=False, warn=self._note_fallback)
        self._gpus = GpuCheck(self._note_fallback)
        self.is_refused = False
        """Whether this host was added with ``monarch-titan join``, but has never met the run's requirements."""
        self._session = ""
        """Name of the latest session with a controller."""
        self._current: AgentSession | None = None
        self._job_directory = os.getcwd()
        self._job_python_path = os.environ.get("PYTHONPATH")

    def hears_controller(self) -> bool:
        """Return whether this host has a session, and the controller's heartbeats arrive."""
        if self._current is None:
            return False
        return asyncio.get_running_loop().time() - self._current.connection.last_received < SILENCE_SECONDS

    def _note_fallback(self, subject: str, reason: str) -> None:
        print(reason, flush=True)
        self._fallbacks[subject] = reason

    async def work(self, connection: AgentConnection, endpoint: ControllerEndpoint) -> str | None:
        """Serve one connection. Return None if the controller releases this host, else why the connection ended."""
        certificate = contextlib.ExitStack()
        try:
            connection.send(previous=self._session, address=connection.local_address, **identity(self._job))
            request = await connection.receive()
            if "release" in request:
                return None
            if (missing := unmet_requirement(**request["needs"])) is not None:
                connection.send(unfit=missing)
                self.is_refused = self._job is None and not self._session
                return missing
            self._enter(request["directory"])
            kills = container_memory_kills()
            if not request["start"]["tls"]:
                own = certificates.of_host(request["authority"], endpoint.token, connection.local_address)
                request["start"]["tls"] = certificate.enter_context(own)
            environment, start = await self._prepare(connection.local_address, **request["start"])
            if container_memory_kills() > kills:
                connection.send(unfit=TOO_SMALL)
                return TOO_SMALL
            devices, fault = await self._gpus.check(request, environment, start)
            if fault is not None:
                return await self._report_fault(connection, fault)
            cards = await asyncio.to_thread(rdma_fault) if devices else ""
            with ProbeServer(connection.local_address, request["network"]) as server:
                ready = {"start": start, "devices": devices, "probe": server.probe, "rdma_fault": cards}
                ready["torch"] = running("torch") or ""
                server.offer_sums(environment := environment | server.environment, start)
                return await self._run_session(connection, endpoint, request, environment, ready)
        except NoInterface as error:
            _print_once(str(error))
            return await self._report_fault(connection, error.fault)
        except ConnectionLost as lost:
            return f"the controller: {lost}"
        finally:
            connection.close()
            certificate.close()

    async def _report_fault(self, connection: AgentConnection, fault: str) -> str | None:
        """Report a failed check, and wait until the next is due. Returns as ``work`` does."""
        connection.send(host_fault=fault)
        self.is_refused = self._job is None and not (self._session or self._gpus.has_seen_gpus)
        if self.is_refused:
            return fault
        _print_once(fault)
        with contextlib.suppress(ConnectionLost, TimeoutError):
            async with asyncio.timeout(RETEST_SECONDS):
                await first_result(connection.receive(), self._stop.wait())  # the only order is the release
            return None
        return fault

    def _enter(self, directory: str) -> None:
        """Work in the controller's directory, to which the run's relative paths and modules refer."""
        try:
            os.chdir(directory)
        except OSError as error:
            os.chdir(self._job_directory if os.path.isdir(self._job_directory) else "/")
            _print_once(f"this host works in {os.getcwd()}, not in the controller's {directory}: {error.strerror}")
        self._services.working_folder = os.getcwd()
        if os.getcwd() != self._job_directory:  # keep that directory's modules importable, such as an image's
            os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [self._job_directory, self._job_python_path]))

    def _own_cache(self) -> Path:
        """Return a folder for compiled code that no other host uses, because Triton and Inductor take no locks."""
        if (folder := _temporary_cache()) is None:
            folder = self._folder / "hosts" / f"cache-{host_name()}"
            reason = "compiled code is kept in the run's folder, because no code may run from the temporary folder"
            self._note_fallback("compile cache", f"{reason}: set {compiled.CACHE} to a local disk")
        return folder

    async def _prepare(
        self, address: str, *, preload: bool, single_rank: bool, tls: dict[str, str], kernels: list[str]
    ) -> tuple[dict[str, str], list[str]]:
        """Start the fork server; return the environment and the command for new processes."""
        set_gpu_environment()
        upstream.set_monarch_environment(forks=True)
        environment = {**os.environ, ADDRESS: address, KERNELS: " ".join(kernels), **tls}
        if compiled.CACHE not in environment:
            environment[compiled.CACHE] = str(self._own_cache())
        upstream.place_compile_caches(environment, os.path.join(environment[compiled.CACHE], "compiled"))
        if not preload and self._fork_server.modules:
            self._fork_server.start_without_modules()
        if self._fork_server.pid is None:
            self._fork_server.start()
        command, variables = await self._services.start_command(single_rank=single_rank, fallback=True)
        return environment | variables, command

    async def _run_session(
        self,
        connection: AgentConnection,
        endpoint: ControllerEndpoint,
        request: dict[str, Any],
        environment: dict[str, str],
        ready: dict[str, Any],
    ) -> str | None:
        """Start Monarch's worker, report this host as ``ready`` and follow orders. Raises ConnectionLost."""
        self._session = request["session"]
        timeout = request["timeout"]
        address = connection.local_address
        lease = SessionLease(self._folder, self._session)
        ranks = LocalRanks(self._folder, lease)
        self._services.server.verbs["follow"] = ranks.follow

        async def save(reason: str) -> None:
            print(time.strftime("%X"), f"the controller: {reason}; the trainers save and stop", flush=True)
            await ranks.save()

        async def check() -> None:
            _, fault = await self._gpus.check(request, environment, ready["start"])
            session.send(checked=fault or "")

        variables = {AGENT_SOCKET: self._services.server.path, **monarch_timeouts(timeout)}
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(lease.held())
            starting = _worker(address, set(request["used_ports"]), environment | variables)
            port, worker = await stack.enter_async_context(starting)
            connection.send(address=address, port=port, fallbacks=self._fallbacks, **ready)
            session = AgentSession(connection, endpoint, name=self._session, lease=lease, timeout=timeout, save=save)
            self._current = session
            with contextlib.closing(session):
                return await self._follow_orders(session, worker, check)

    async def _follow_orders(
        self, connection: AgentSession, worker: subprocess.Popen[bytes], check: Callable[[], Coroutine[Any, Any, None]]
    ) -> str | None:
        """Follow the controller's orders. Return None on release, else why this host has to leave."""
        with contextlib.ExitStack() as stack:
            stop = _Stop(self._stop, connection)
            kills = container_memory_kills()
            stack.callback(asyncio.create_task(stop.follow()).cancel)
            ends = {
                "its Monarch worker exited": stack.enter_context(watched(worker.pid)),
                "the job was stopped": stop.leave,
            }
            if self._fork_server.pid is not None:
                ends["the fork server died"] = stack.enter_context(watched(self._fork_server.pid))
            waits = {asyncio.create_task(event.wait()): reason for reason, event in ends.items()}
            reporters: list[asyncio.Task[None]] = []
            try:
                while True:
                    receiving = asyncio.create_task(connection.receive())
                    done, _ = await asyncio.wait([receiving, *waits], return_when=asyncio.FIRST_COMPLETED)
                    if receiving not in done:
                        receiving.cancel()
                        reason = next(reason for wait, reason in waits.items() if wait in done)
                        out_of_memory = container_memory_kills() > kills
                        if out_of_memory:
                            reason += " (OOMKilled: its container's memory is full)"
                        connection.send(leaves=reason, out_of_memory=out_of_memory)
                        return reason
                    order = receiving.result()
                    if "release" in order:
                        return None
                    if "stay" in order:
                        stop.obey(stay=order["stay"])
                    reporters = [task for task in reporters if not task.done()]
                    if "watch" in order:
                        reporters.append(asyncio.create_task(self._report_exit(connection, order["watch"])))
                    if "start" in order:
                        reporters.append(asyncio.create_task(self._report_first_exit(connection, order["start"])))
                    if "check" in order:
                        reporters.append(asyncio.create_task(check()))
                    if "move" in order:
                        reporters.append(asyncio.create_task(_move(connection, order["move"])))
                    if "signal" in order:
                        with contextlib.suppress(ProcessLookupError):
                            os.kill(*order["signal"])
            finally:
                for task in (*waits, *reporters):
                    task.cancel()

    async def _report_exit(self, connection: ReliableSession, pid: int) -> None:
        """Wait until a process exits, and send its exit code to the controller."""
        with watched(pid) as ended:
            await ended.wait()
        connection.send(pid=pid, code=await self._services.exit_code(pid))

    async def _report_first_exit(self, connection: ReliableSession, start: str) -> None:
        """Send the exit code if a process of a replica's start ends within the time that a start may take."""
        with contextlib.suppress(TimeoutError):
            code = await asyncio.wait_for(self._fork_server.first_exit(start), 2 * START_SECONDS)
            connection.send(failed_start=start, code=code)

    def close(self) -> None:
        """Stop the fork server and its processes, and free the copies."""
        self._services.close()


async def _move(connection: ReliableSession, share: str) -> None:
    """Upload or download this host's share of a checkpoint, and send the outcome to the controller."""
    connection.send(moved=share, outcome=dataclasses.asdict(await run_mover(Path(share))))


class _Stop:
    """Decides when an agent that has had SIGTERM leaves its session."""

    def __init__(self, signalled: asyncio.Event, session: AgentSession) -> None:
        self._signalled = signalled
        self._session = session
        self._free = asyncio.Event()
        self._free.set()
        self.leave = asyncio.Event()
        """Set when the agent has to leave."""

    def obey(self, *, stay: bool) -> None:
        """Follow the controller's order to stay after SIGTERM, or not to."""
        if stay:
            self._free.clear()
        else:
            self._free.set()

    async def follow(self) -> None:
        """Wait for SIGTERM, report it if the agent stays, and finally set ``leave``."""
        await self._signalled.wait()
        if not self._free.is_set():
            print(time.strftime("%X"), "stopped by a signal: this host stays for a checkpoint", flush=True)
            self._session.send(stopping=True)
            self._session.shorten_timeout()
            await self._free.wait()
        self.leave.set()


@contextlib.asynccontextmanager
async def _worker(
    address: str, used_ports: set[int], environment: dict[str, str]
) -> AsyncGenerator[tuple[int, subprocess.Popen[bytes]]]:
    """Run Monarch's worker on a free port of this address. The processes that it starts end with it.

    The block begins once the worker keeps other users out, or has exited.
    """
    port, reserved = other_reserved_port(address, used_ports)
    url = f"tls://{host_port(address, port)}"
    waiting, guarded = os.pipe()
    command = [sys.executable, "-m", "monarch_titan.host.monarch_worker", url, str(guarded)]
    with reserved, open(waiting, "rb") as pipe:
        with open(guarded, "wb"):
            process = subprocess.Popen(command, env=environment, start_new_session=True, pass_fds=[guarded])
        with process:
            try:
                deadline = asyncio.get_running_loop().call_later(START_SECONDS, process.kill)
                await asyncio.to_thread(pipe.read)
                deadline.cancel()
                yield port, process
            finally:
                process.kill()
                SessionCleaner(process.pid).wait()


def _write_to(log: Path) -> None:
    """Append the output of this process and its children to a log, which outlives a pod or an ssh connection."""
    with contextlib.suppress(OSError), log.open("ab") as file:  # serve reports a missing folder
        print(time.strftime("%X"), f"host {host_name()} has started, and writes to {log}", flush=True)
        for descriptor in (1, 2):
            os.dup2(file.fileno(), descriptor)


def main(folder: str, job: str | None = None) -> int:
    sys.stdout = lossy(1)  # the agent outlives a full disk or a closed connection
    scheduler = lossy(os.dup(2), closes=True)
    if job is not None:
        _write_to(Path(folder, job_log(job)))
    try:
        return asyncio.run(serve(Path(folder).absolute(), job))
    except Exception as error:
        print(one_line(error), file=scheduler)  # the scheduler quotes the last line as the reason
        raise


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
