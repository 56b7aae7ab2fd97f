"""The process that creates one of Monarch's jobs, runs the host agent on its hosts, and kills the job afterwards.

Its arguments are ``FOLDER NAME FACTORY HOSTS COMMAND...``. With only ``FOLDER NAME``, it kills the job of an earlier
keeper. It is not part of the controller because Monarch's jobs block while they wait, choose the transport of their
whole process, and end that process when a host fails.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import queue
import shutil
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from monarch_titan import upstream
from monarch_titan.errors import one_line
from monarch_titan.launch.contracts import job_log
from monarch_titan.runtime import stop_signals
from monarch_titan.runtime.file_io import write_atomically
from monarch_titan.runtime.import_path import imported

RUNNING = "running"
CANCELLED = "it was cancelled"
POLL_SECONDS = 2.0

REFUSED = 2
"""Exit code if the job could not be created, or is not what the factory must make."""

LONGEST_TEMPORARY_PATH = 40
"""``ProcessJob`` makes sockets below the temporary folder, and the path of a socket has at most 107 bytes."""


class KeeperExit(NamedTuple):
    """The reason of a job's end, and the keeper's exit code."""

    reason: str
    exit_code: int = 0


# Monarch's variables describe the process that runs this script, and would mislead the agent's own worker.
AGENT_SCRIPT = """
for name in $(compgen -e HYPERACTOR_); do unset "$name"; done
MONARCH_TITAN_HOST=$MONARCH_RANK_hosts exec "$@" >>"$0" 2>&1
"""


@dataclass(frozen=True, slots=True)
class JobRecord:
    """The files through which any controller of the run can follow and kill a job."""

    folder: Path
    name: str

    @property
    def job_file(self) -> Path:
        """The pickled job. The file exists until the job has been killed."""
        return self.folder / "hosts" / f"{self.name}.job"

    @property
    def stage_file(self) -> Path:
        """Empty, ``RUNNING`` or the reason of the job's end. The keeper locks it."""
        return self.folder / "hosts" / f"{self.name}.stage"

    def stage(self) -> str:
        with contextlib.suppress(OSError):
            return self.stage_file.read_text(encoding="utf-8", errors="replace")
        return ""

    def is_kept(self) -> bool:
        """Return whether a keeper lives."""
        try:
            with self.stage_file.open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False

    def remove(self) -> None:
        for file in (self.job_file, self.stage_file):
            file.unlink(missing_ok=True)


def mesh_name(job: str) -> str:
    """Return the name that the factory gets. ``KubernetesJob`` takes only letters and digits."""
    return job.replace("-", "x")


def environment() -> dict[str, str]:
    """Return the variables of a keeper: those of this process, with only the timeouts among its settings for Monarch.

    The timeouts let a job outlast an outage of this machine for as long as the run does.
    """
    timeouts = upstream.monarch_run_timeouts(cut=0, save=0)
    return {name: value for name, value in os.environ.items() if name in timeouts or not name.startswith("HYPERACTOR_")}


def keep(record: JobRecord, factory: str, hosts: int, command: Sequence[str]) -> int:
    """Run a command on the hosts of a new job until it ends, a host fails or it is cancelled. Return the exit code."""
    ends: queue.SimpleQueue[KeeperExit] = queue.SimpleQueue()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # a job may wait for its hosts while it is created
    for number in stop_signals.NOTICES:
        signal.signal(number, lambda *_: None)  # the run needs the job to save
    lock = os.open(record.stage_file, os.O_RDWR | os.O_CREAT)
    fcntl.flock(lock, fcntl.LOCK_EX)
    import monarch.actor

    def end_on_fault(failure: object) -> None:
        ends.put(KeeperExit(f"a host has failed: {' '.join(str(failure).split())}"))

    monarch.actor.unhandled_fault_hook = end_on_fault
    with contextlib.ExitStack() as stack:
        try:
            job = _made(factory, mesh_name(record.name), hosts)
            stack.callback(record.job_file.unlink, missing_ok=True)
            stack.callback(_kill, job)
            job.apply()
            upstream.listen_privately()  # not earlier, because a job may choose the transport
            signal.signal(signal.SIGTERM, lambda *_: ends.put(KeeperExit(CANCELLED)))
            write_atomically(record.job_file, job.dumps().hex(), mode=0o600)
        except (Exception, SystemExit, KeyboardInterrupt) as error:  # noqa: BLE001 (the user's code)
            traceback.print_exc()
            record.stage_file.write_text(f"{factory}: {one_line(error)}", encoding="utf-8")
            return REFUSED
        threading.Thread(target=lambda: ends.put(_run(job, record, hosts, command)), daemon=True).start()
        threading.Thread(target=lambda: ends.put(_removed(record)), daemon=True).start()
        end = ends.get()
        os.ftruncate(lock, os.pwrite(lock, end.reason.encode(), 0))  # a removed file stays removed
    return end.exit_code


def _made(factory: str, name: str, hosts: int) -> Any:
    from monarch.job import JobTrait

    job = imported(factory)(name, hosts)
    if not isinstance(job, JobTrait):
        raise TypeError(f"monarch.job.factory must return a monarch.job.JobTrait, got {type(job).__name__}")
    job.dumps()  # fails before the job holds any host
    return job


def _kill(job: Any) -> None:
    try:
        job.kill()
    except Exception:  # noqa: BLE001 (it may be half created, or killed by another controller)
        traceback.print_exc()


def _removed(record: JobRecord) -> KeeperExit:
    """Return once a later controller has killed the job and removed its record."""
    while True:
        time.sleep(POLL_SECONDS)
        with contextlib.suppress(OSError):  # the file system may be away
            if not record.job_file.exists():
                return KeeperExit(CANCELLED)


def _run(job: Any, record: JobRecord, hosts: int, command: Sequence[str]) -> KeeperExit:
    """Run a command on all hosts of a job, and return why it has ended."""
    from monarch.job import exec_command

    try:
        mesh = getattr(job.state(cached_path=None), mesh_name(record.name), None)
        upstream.guard_client()  # a job with a transport of its own starts Monarch only now
        if mesh is None or mesh.size() != hosts:
            rule = f"make a mesh named {mesh_name(record.name)} with {hosts} hosts"
            return KeeperExit(
                f"monarch.job.factory must {rule}, got {'none' if mesh is None else mesh.size()}", REFUSED
            )
        record.stage_file.write_text(RUNNING, encoding="utf-8")
        logged = ["bash", "-c", AGENT_SCRIPT, str(record.folder / job_log(record.name)), *command]
        return KeeperExit(
            f"the host agent has ended with exit code {exec_command(mesh.flatten('hosts'), logged).get()}"
        )
    except BaseException as error:  # noqa: BLE001 (each kind of job has its own, and Rust's panics are no Exception)
        traceback.print_exc()
        return KeeperExit(one_line(error))


def kill(record: JobRecord) -> int:
    """Kill the job of another keeper."""
    from monarch.job import job_loads

    with contextlib.suppress(FileNotFoundError):
        job_loads(bytes.fromhex(record.job_file.read_text(encoding="ascii"))).kill()
    return 0


def main(folder: str, name: str, factory: str = "", hosts: str = "", *command: str) -> None:
    record = JobRecord(Path(folder), name)
    if len(tempfile.gettempdir()) > LONGEST_TEMPORARY_PATH:
        tempfile.tempdir = "/tmp"
    upstream.make_setenv_safe()
    sockets = os.environ["XDG_RUNTIME_DIR"] = upstream.socket_folder()  # the controller deletes its own at exit
    code = keep(record, factory, int(hosts), command) if factory else kill(record)
    shutil.rmtree(sockets, ignore_errors=True)
    sys.stderr.flush()
    os._exit(code)  # Monarch's exit handlers would wait for the dead hosts


if __name__ == "__main__":
    main(*sys.argv[1:])
