"""What a scheduler runs on each host of a replica: it starts processes for the controller, and ends with the run.

The host calls the controller, so that nobody has to know where a job will run, and keeps the line. Whichever of the two
is lost, the other one knows: without a controller all processes here end, and the host waits for another one, which
finds it as it was. The fork server stays meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.metadata
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any

import psutil

from monarch_titan import upstream
from monarch_titan.actors.forkserver import MODULE_VARIABLE, SOCKET_VARIABLE, ForkServer, ForkServerError
from monarch_titan.actors.process_exit import watched
from monarch_titan.float8 import compiled
from monarch_titan.launch.agent_connection import AgentConnection, ControllerEndpoint, LineLost
from monarch_titan.launch.contracts import ADDRESS, HOST_NAME, reserved_port

PLACE = ("SLURM_NODEID", "JOB_COMPLETION_INDEX", "SKYPILOT_NODE_RANK", "MONARCH_TITAN_HOST")
"""Variables in which schedulers say which host of a job this is."""

PATIENCE_SECONDS = 120.0
"""How long a host waits for a controller."""

CALL_SECONDS = 3.0

EXAMINATION = "monarch_titan.gpu_check.devices"
EXAMINATION_SECONDS = 120.0
"""After which an accelerator does not answer any more."""


async def serve(folder: Path, job: str | None) -> int:
    """Be a host for the run in this folder, of this job or of any that lacks one; the exit code once it is over."""
    if not folder.is_dir():
        print(f"this host does not see {folder}, the run's folder", flush=True)
        return 1
    stop, loop = asyncio.Event(), asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    host, alone_since, told = HostAgent(folder, job, stop), time.monotonic(), ""
    try:
        while not stop.is_set():
            if (line := await _call(folder)) is not None:
                if (why := await host.work(line)) is None:
                    return 0
                if why != told:
                    print(time.strftime("%X"), why, flush=True)
                told = why
                alone_since = time.monotonic()
            elif time.monotonic() - alone_since > PATIENCE_SECONDS:
                print(f"no controller answered for {PATIENCE_SECONDS:g} s, see {folder}/hosts.json", flush=True)
                return 1
            await asyncio.sleep(0.5)
        return 0
    finally:
        host.close()


async def _call(folder: Path) -> tuple[AgentConnection, ControllerEndpoint] | None:
    """A line to the controller; None where there is none now."""
    if (invited := ControllerEndpoint.read(folder)) is None:
        return None
    try:
        calling = asyncio.open_connection(invited.address, invited.port)
        return AgentConnection(*await asyncio.wait_for(calling, CALL_SECONDS)), invited
    except OSError:
        return None


class HostAgent:
    """This machine, as far as the run may use it.

    Args:
        stop: set when the scheduler wants it back.
    """

    def __init__(self, folder: Path, job: str | None, stop: asyncio.Event) -> None:
        self._folder, self._job, self._stop = folder, job, stop
        log = folder / "hosts" / f"{job or socket.gethostname()}.forkserver.log"
        self._forks: ForkServer | None = ForkServer(["monarch_titan.actors.preload"], log)
        self._found: dict[str, Any] | None = None
        """What its accelerators are, and what is wrong with them."""

    async def work(self, called: tuple[AgentConnection, ControllerEndpoint]) -> str | None:
        """Start processes for as long as the controller wants; None when it needs them no more, or why it ended."""
        line, invited = called
        try:
            place = next((int(os.environ[name]) for name in PLACE if name in os.environ), None)
            name = os.environ.get(HOST_NAME) or socket.gethostname()
            line.say(word=invited.word, job=self._job, place=place, host=name)
            wanted = await line.hear()
            if "release" in wanted:
                return None
            if (lacks := _lacks(**wanted["needs"])) is not None:
                line.say(unfit=lacks)
                return lacks
            environment, start = await self._prepared(line.own_address, **wanted["start"])
            devices: list[str] = []
            if needed := wanted["accelerators"]:
                found = self._found = self._found or await _examined(environment, start)
                devices = found["devices"]
                if devices and len(devices) < needed:
                    found["wrong"] = [
                        f"it has {len(devices)} of the {needed} accelerators that a replica needs on a host"
                    ]
                if found["wrong"]:
                    line.say(ill=(ill := "; ".join(found["wrong"])))
                    return ill
            with _worker(line.own_address, environment) as (port, worker):
                line.say(address=line.own_address, port=port, start=start, devices=devices)
                return await self._until_released(line, worker)
        except LineLost as lost:
            return f"the controller: {lost}"
        finally:
            line.close()

    async def _prepared(
        self, address: str, forks: bool | None, alone: bool, tls: dict[str, str]
    ) -> tuple[dict[str, str], list[str]]:
        """The environment of all processes here, and the command that starts one."""
        upstream.set_monarch_environment(forks=forks is not False)
        environment = {**os.environ, ADDRESS: address, **tls}
        environment.setdefault(compiled.CACHE, str(self._folder))
        if not alone:
            environment.setdefault("OMP_NUM_THREADS", "1")
        if (interface := _interface(address)) is not None:  # a host's own name may lead to its loopback
            environment.setdefault("GLOO_SOCKET_IFNAME", interface)
        if forks is False or self._forks is None:
            return environment, [sys.executable]
        try:
            if self._forks.pid is None:
                self._forks.start()
            await self._forks.ready()
            *command, environment[SOCKET_VARIABLE] = self._forks.client_command
            return environment, command
        except ForkServerError as error:
            print(f"{error}. Each process starts from nothing, which takes longer.", flush=True)
            self.close()
            return environment, [sys.executable]

    async def _until_released(self, line: AgentConnection, worker: subprocess.Popen[bytes]) -> str | None:
        """Do what the controller says; None when that is to leave, or what else has ended."""
        with contextlib.ExitStack() as stack:
            ends = {"the worker ended": stack.enter_context(watched(worker.pid)), "the job was stopped": self._stop}
            if self._forks is not None and self._forks.pid is not None:
                ends["the fork server died"] = stack.enter_context(watched(self._forks.pid))
            waits = {asyncio.create_task(event.wait()): why for why, event in ends.items()}
            telling: list[asyncio.Task[None]] = []
            try:
                while True:
                    heard = asyncio.create_task(line.hear())
                    done, _ = await asyncio.wait([heard, *waits], return_when=asyncio.FIRST_COMPLETED)
                    if heard not in done:
                        heard.cancel()
                        why = next(why for wait, why in waits.items() if wait in done)
                        line.say(leaves=why)
                        return why
                    order = heard.result()
                    if "release" in order:
                        return None
                    if "watch" in order:
                        telling = [
                            *(task for task in telling if not task.done()),
                            asyncio.create_task(self._tell_end(line, order["watch"])),
                        ]
                    if "signal" in order:
                        with contextlib.suppress(ProcessLookupError):
                            os.kill(*order["signal"])
            finally:
                for task in (*waits, *telling):
                    task.cancel()

    async def _tell_end(self, line: AgentConnection, pid: int) -> None:
        """Tell the controller when a process has ended, and how."""
        with watched(pid) as ended:
            await ended.wait()
        line.say(pid=pid, code=None if self._forks is None else await self._forks.exit_code(pid))

    def close(self) -> None:
        """End all that is left."""
        if self._forks is not None:
            self._forks.stop()
        self._forks = None


@contextlib.contextmanager
def _worker(address: str, environment: dict[str, str]) -> Generator[tuple[int, subprocess.Popen[bytes]]]:
    """A worker of Monarch at a port of this address; what it has started ends with it."""
    port, reserved = reserved_port(address)
    place = f"{upstream.monarch_scheme(environment)}://{address}:{port}"
    command = [sys.executable, "-m", "monarch_titan.actors.monarch_worker", place]
    with reserved, subprocess.Popen(command, env=environment, start_new_session=True) as process:
        try:
            yield port, process
        finally:
            process.kill()


async def _examined(environment: dict[str, str], start: list[str]) -> dict[str, Any]:
    """What ``hardware/examination.py`` says of this host."""
    command = start if SOCKET_VARIABLE in environment else [*start, "-m", EXAMINATION]
    asked = {**environment, MODULE_VARIABLE: EXAMINATION}
    process = await asyncio.create_subprocess_exec(*command, env=asked, stdout=subprocess.PIPE)
    try:
        said, _ = await asyncio.wait_for(process.communicate(), EXAMINATION_SECONDS)
        wrong = upstream.describe_exit(process.returncode or 0)
        if not process.returncode:
            return dict(json.loads(said.splitlines()[-1]))
    except TimeoutError:
        process.kill()
        wrong = f"no answer within {EXAMINATION_SECONDS:g} s"
    return {"devices": [], "wrong": [f"its accelerators cannot be looked at: {wrong}"]}


def _lacks(files: list[str], versions: dict[str, str]) -> str | None:
    """What this host has not, or has otherwise than the controller."""
    for file in files:
        if not Path(file).exists():
            return f"it does not see {file}"
    for package, version in versions.items():
        if (own := importlib.metadata.version(package)) != version:
            return f"it has {package} {own}, and the controller {version}"
    return None


def _interface(address: str) -> str | None:
    """The name of the network interface that has an address."""
    named = psutil.net_if_addrs().items()
    return next((name for name, found in named if any(each.address == address for each in found)), None)


if __name__ == "__main__":
    sys.exit(asyncio.run(serve(Path(sys.argv[1]), sys.argv[2] if len(sys.argv) > 2 else None)))
