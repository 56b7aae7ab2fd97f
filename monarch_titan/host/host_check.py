"""The identity of a host, and the checks that it must pass before it trains: files, versions and GPUs."""

from __future__ import annotations

import asyncio
import importlib.metadata
import json
import os
import socket
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from monarch_titan.host.forkserver import MODULE_VARIABLE
from monarch_titan.host.processes import describe_exit
from monarch_titan.installation.versions import running
from monarch_titan.launch.contracts import HOST_INDEX, host_name
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.timeouts import CLUSTER_SUM_SECONDS, GPU_CHECK_SECONDS

INDEX_VARIABLES = (HOST_INDEX, "SLURM_NODEID", "JOB_COMPLETION_INDEX", "SKYPILOT_NODE_RANK")
"""Environment variables in which schedulers give the index of a host within its job."""


GPU_CHECK = "monarch_titan.gpu_check.quick"
GPU_NAMES = "monarch_titan.gpu_check.names"
CLUSTER_SUM = "monarch_titan.gpu_check.cluster_sum"
SUM_REQUEST = "MONARCH_TITAN_SUM"
"""Environment variable with the arguments of one GPU's sum, as JSON."""
KERNELS = "MONARCH_TITAN_KERNELS"
"""Environment variable with the kinds of kernels that the job uses. The GPU check also tests those."""
FLOAT8_EXPERTS = "float8_experts"
FLOAT8_COMM = "float8_comm"


def identity(job: str | None) -> dict[str, Any]:
    """Return the fields with which this host introduces itself to the controller."""
    index = next((int(os.environ[name]) for name in INDEX_VARIABLES if name in os.environ), None)
    name = host_name()
    hostname = socket.gethostname()
    # The index of a host that joins manually belongs to the user's allocation, not to a job of this run.
    return {"job": job, "place": None if job is None else index, "host": name, "hostname": hostname}


class GpuCheck:
    """Checks this host's GPUs. A host that has none and needs none is checked only once.

    Args:
        warn: gets the subject and the text of a finding that does not keep the host from training.
    """

    def __init__(self, warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self._trains_on_cpu = False
        self.has_seen_gpus = False

    async def check(
        self, request: dict[str, Any], environment: dict[str, str], start: list[str]
    ) -> tuple[list[str], str | None]:
        """Return the names of the GPUs, and the reason if they do not meet the controller's request."""
        needed = request["accelerators"]
        required = request.get("require_gpus", False)
        if not required and (self._trains_on_cpu or not needed):
            return [], None
        module = GPU_CHECK if needed else GPU_NAMES
        report = await _check_gpus(module, environment, start)
        devices = report["devices"]
        for subject, text in report.get("warnings", {}).items():
            self._warn(subject, text)
        self.has_seen_gpus |= bool(devices)
        self._trains_on_cpu = not (self.has_seen_gpus or report["wrong"])
        required = required or self.has_seen_gpus
        if required and not devices and not report["wrong"]:
            return [], f"torch {importlib.metadata.version('torch')} finds no GPU there (see monarch.require_gpus)"
        if devices and len(devices) < needed:
            return devices, f"it has {len(devices)} of the {needed} GPUs that a replica needs on a host"
        return devices, "; ".join(report["wrong"]) or None


async def _check_gpus(module: str, environment: dict[str, str], start: list[str]) -> dict[str, Any]:
    """Return the GPU names (``devices``) and the faults (``wrong``)."""
    report = await _probe(module, environment, start, GPU_CHECK_SECONDS)
    return {"devices": [], "wrong": [f"its GPU check failed: {report['error']}"]} if "error" in report else report


async def sum_on_gpus(environment: dict[str, str], start: list[str], *, gpus: int, **request: Any) -> list[Any]:
    """Take part in the sum of ``check CONFIG`` with this host's first GPUs, and return the result of each."""
    variables = (environment | {SUM_REQUEST: json.dumps({"gpu": gpu, **request})} for gpu in range(gpus))
    return await asyncio.gather(*(_probe(CLUSTER_SUM, each, start, CLUSTER_SUM_SECONDS) for each in variables))


async def _probe(module: str, environment: dict[str, str], start: list[str], seconds: float) -> dict[str, Any]:
    """Run a module that uses a GPU in a separate process. Return its last line as JSON, or an ``error``."""
    variables = {**environment, MODULE_VARIABLE: module}
    with tempfile.TemporaryFile() as errors:
        process = await asyncio.create_subprocess_exec(*start, env=variables, stdout=subprocess.PIPE, stderr=errors)
        output = b""
        try:
            output, _ = await asyncio.wait_for(process.communicate(), seconds)
            failure = describe_exit(process.returncode) if process.returncode else ""
        except TimeoutError:
            process.kill()
            failure = f"no answer within {seconds:g} s"
        errors.seek(0)
        said = errors.read().decode(errors="replace").strip()
    if said:
        print(said, flush=True)  # an agent's stdout outlives a full disk, and its stderr does not
    if failure:
        return {"error": f"{failure}: {said.splitlines()[-1].strip()}" if said else failure}
    return dict(json.loads(output.splitlines()[-1]))


def unmet_requirement(files: list[str], versions: dict[str, str]) -> str | None:
    """Describe the first missing file or mismatched package version; return None if there is none."""
    for file in files:
        shared_files.refresh(Path(file).parent)
        if not Path(file).exists():
            return f"it cannot find {file}"
    for package, version in versions.items():
        if (own := running(package)) is None or _release(package, own) != _release(package, version):
            has = f"{package} {own}" if own else f"no {package}"
            return f"it has {has}, but the controller has {version}"
    return None


def _release(package: str, version: str) -> str:
    """Return what a host's version must share with the controller's, which computes nothing with torch."""
    return ".".join(version.split(".")[:2]) if package == "torch" else version.partition("+")[0]
