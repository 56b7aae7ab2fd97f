"""Any job of Monarch as a scheduler: a job from the user's factory for each replica.

The hosts need ``bash``. Such a job cannot avoid an excluded host, and holds its hosts until the next start if the
controller's machine fails.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch.contracts import JobEnded, job_log, output_of
from monarch_titan.launch.schedulers import job_keeper
from monarch_titan.launch.schedulers.job_keeper import JobRecord
from monarch_titan.options.schedulers import Job as Options
from monarch_titan.runtime.timeouts import COMMAND_SECONDS

KEEPER = [sys.executable, "-m", job_keeper.__name__]


class MonarchJobs:
    """Runs a ``job_keeper`` for each job. A job's id is its name.

    Args:
        folder: the run's folder, which receives the logs of the hosts and a record of each job.
    """

    requests_gpus = False

    def __init__(self, options: Options, folder: Path) -> None:
        self._options = options
        self._folder = folder
        self._keepers: dict[str, asyncio.subprocess.Process] = {}

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        with (self._folder / job_log(name)).open("ab") as log:
            self._keepers[name] = await asyncio.create_subprocess_exec(
                *(*KEEPER, str(self._folder), name, self._options.factory, str(hosts), *self._on_hosts(command)),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=job_keeper.environment(),
                start_new_session=True,  # the job outlives the controller, and Ctrl-C must not reach it
            )
        return name

    def _on_hosts(self, command: Sequence[str]) -> list[str]:
        return [self._options.python or command[0], *command[1:]]

    async def pending_reason(self, job: str) -> str:
        record = JobRecord(self._folder, job)
        keeper = self._keepers.get(job)
        if record.is_kept() if keeper is None else keeper.returncode is None:
            return "" if record.stage() == job_keeper.RUNNING else "Monarch's job has no hosts yet"
        refused = keeper is not None and keeper.returncode == job_keeper.REFUSED
        reason = record.stage() if record.stage() not in ("", job_keeper.RUNNING) else "its keeper process has ended"
        raise (LaunchError if refused else JobEnded)(f"Monarch's job {job}: {reason}")

    async def seconds_left(self, job: str) -> float | None:
        return None

    async def cancel(self, job: str) -> None:
        if (keeper := self._keepers.pop(job, None)) is not None:
            with contextlib.suppress(ProcessLookupError):
                keeper.terminate()
            try:
                await asyncio.wait_for(keeper.wait(), COMMAND_SECONDS)
            except TimeoutError:
                keeper.kill()
        if (
            record := JobRecord(self._folder, job)
        ).job_file.exists():  # its keeper has died, or is another controller's
            await output_of(*KEEPER, str(self._folder), job, environment=job_keeper.environment())
        record.remove()

    def dry_run(self, name: str, hosts: int, command: Sequence[str]) -> str:
        name = job_keeper.mesh_name(name)
        return f"# on each host of {self._options.factory}({name!r}, {hosts})\n{shlex.join(self._on_hosts(command))}"
