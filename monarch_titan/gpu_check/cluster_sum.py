"""The sum between hosts over NCCL, for ``monarch-titan check CONFIG``.

As in an outer step, each GPU sums with the GPUs of the same index on the other hosts, and all do so at once. A host's
agent runs this module once for each of its GPUs.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
import tempfile
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch

from monarch_titan import upstream
from monarch_titan.errors import one_line
from monarch_titan.gpu_check import devices, nccl
from monarch_titan.gpu_check.report import CheckFinding
from monarch_titan.host.host_check import SUM_REQUEST
from monarch_titan.launch.agents.ready_host import ReadyHost
from monarch_titan.launch.network.probe import gigabits
from monarch_titan.rank.process_groups import AbortableNCCL, QuorumPeers
from monarch_titan.runtime.addresses import host_port
from monarch_titan.runtime.timeouts import CLUSTER_SUM_SECONDS, LINK_SECONDS

BYTES = 2**27
"""Size of each GPU's sum."""

NO_GPU = "torch finds no GPU for NCCL"


async def sum_between(hosts: Sequence[ReadyHost], gpus: int, address: str) -> CheckFinding | None:
    """Sum on ``gpus`` GPUs of each host, or return None if no host has a GPU.

    ``address`` is the address at which the hosts reach this process.
    """
    store = nccl.new_store(address)
    request = {"gpus": gpus, "store": host_port(address, store.port), "size": len(hosts)}
    timeout = CLUSTER_SUM_SECONDS + LINK_SECONDS
    answers = await asyncio.gather(*(host.probe.ask("sum", timeout, rank=n, **request) for n, host in enumerate(hosts)))
    silent = [{"error": "its agent does not answer"}]
    results = {host.name: answer or silent for host, answer in zip(hosts, answers, strict=True)}
    return None if all(gpu.get("error") == NO_GPU for host in results.values() for gpu in host) else finding_of(results)


def finding_of(results: dict[str, list[dict[str, Any]]]) -> CheckFinding:
    """Evaluate the result of each GPU of each host. The slowest GPU sets the rate."""
    subject = nccl.library_name("nccl")
    every = [result for host in results.values() for result in host]
    failed: dict[str, dict[str, None]] = {}
    for host, gpus in results.items():
        for error in filter(None, (gpu.get("error") for gpu in gpus)):
            failed.setdefault(error, {})[host] = None
    if failed:
        causes = "; ".join(f"{_first(list(hosts))}: {error}" for error, hosts in failed.items())
        return CheckFinding(
            subject=subject,
            wrong=True,
            message=f"the all-reduce between the hosts has failed: {causes}",
            figures=results,
        )
    # In a ring, each rank sends all but its own chunk of the tensor twice.
    rate = 8 * BYTES * 2 * (1 - 1 / len(results)) / max(result["seconds"] for result in every)
    used = sorted({transport for result in every for transport in result["transports"]})
    named = " and ".join(f"{name} (TCP, not RDMA)" if name == "NET/Socket" else name for name in used)
    message = f"{len(every)} GPUs of {_first(list(results))} all-reduce at once, each sends {gigabits(rate)} over "
    message += named or "a transport that its log does not name"
    figures = {"gigabits": rate / 1e9, "transports": used, "hosts": results}
    return CheckFinding(subject=subject, message=message, figures=figures)


def _first(hosts: list[str]) -> str:
    return ", ".join(hosts[:3]) + (f" and {len(hosts) - 3} more" if len(hosts) > 3 else "")


def transports(log: str) -> list[str]:
    """Return the transports of the connections in NCCL's log, such as ``NET/IB/GDRDMA`` or ``NET/Socket``."""
    routes = re.findall(r" Channel .* via (.+?)(?: comm .*)?$", log, re.MULTILINE)  # RCCL appends its communicator
    return sorted({re.sub(r"/(\d+(\(\d+\))?|Shared)(?=/|$)", "", route) for route in routes})


def measure(gpu: int, store: str, rank: int, size: int) -> float:
    """Return the seconds of one GPU's sum. Raises RuntimeError or ValueError if it fails or is wrong."""
    numbers = torch.empty(BYTES // 4, device=devices.select(gpu))
    group = AbortableNCCL(timedelta(seconds=CLUSTER_SUM_SECONDS / 3), QuorumPeers())
    group.configure(f"{store}/{gpu}", "check", rank, size)
    seconds = min(nccl.time_sum(group, numbers) for _ in range(3))
    nccl.wait_for_all(f"{store}/{gpu}/end", rank, size)
    return seconds


def _main() -> None:
    """Print the result as one line of JSON, and NCCL's log to stderr."""
    if upstream.accelerator() != "cuda":
        print(json.dumps({"error": NO_GPU}), flush=True)
        return
    upstream.disable_nccl_monitor()
    with tempfile.TemporaryDirectory() as folder:
        (log := Path(folder, "nccl.log")).touch()
        os.environ.update(NCCL_DEBUG="INFO", NCCL_DEBUG_SUBSYS="INIT,NET", NCCL_DEBUG_FILE=str(log))
        try:
            result: dict[str, Any] = {"seconds": measure(**json.loads(os.environ[SUM_REQUEST]))}
        except (RuntimeError, ValueError) as error:
            result = {"error": one_line(error)}
        text = log.read_text(encoding="utf-8", errors="replace")
    print(text, file=sys.stderr, flush=True)
    print(json.dumps(result | {"transports": transports(text)}), flush=True)


if __name__ == "__main__":
    _main()
    os._exit(0)  # NCCL's threads may still wait for a peer
