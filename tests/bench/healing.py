"""How long a state of 2 GB takes to a peer that heals, beside TorchFT's transports: ``make bench-healing``, as root.

Giver and taker are processes in network namespaces of their own: over a line of 1 Gbit/s, over one on which packets
are under way for 10 ms, as between two regions, and over one without a limit. The transports take turns. Prints tables
in Markdown.
"""

from __future__ import annotations

import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import Any

import torch
import torchft
from torch.distributed import TCPStore
from torchft.checkpointing import HTTPTransport
from torchft.checkpointing.pg_transport import PGTransport

from monarch_titan.host.services import HostServer
from monarch_titan.options.sections import Monarch
from monarch_titan.snapshots.store import Store
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.state.server import StateServer
from monarch_titan.training.state.writer import SnapshotWriter
from tests.bench.common import Tables, spread
from tests.support.clusters.network import INTERFACE, address, far_apart, network

LINES = {
    "1 Gbit/s": (lambda: network(2, "1gbit"), 1),
    "20 ms there and back": (lambda: far_apart(0.01), 3),
    "no limit": (lambda: network(2), 5),
}
"""How each is made, and how many turns are taken over it."""
OURS = "monarch_titan"
TENSORS, NUMEL = 125, 2**22
TIMEOUT = timedelta(seconds=120)
PORT = 29500


def state(value: float) -> dict[str, torch.Tensor]:
    """2.1 GB of matrices, and a small tensor for each."""
    matrices = {f"matrix {index}": torch.full((NUMEL,), value) for index in range(TENSORS)}
    return matrices | {f"vector {index}": torch.full((64,), value) for index in range(TENSORS)}


def state_server(rank: int, folder: str) -> StateServer:
    """Return the server of a rank with a store of its own. As in a run with copies, its slots outlive a transfer."""
    os.environ["XDG_RUNTIME_DIR"] = folder
    HostServer(folder, Store(shared=False))
    place = {"lighthouse": "", "lighthouse_attempt": 0, "hostname": address(rank), "dump_folder": ""}
    context = ReplicaContext(replica=rank, attempt=0, rank=0, report=print, secret="bench", **place)
    return StateServer(SnapshotWriter(context, Monarch()), address(rank), TIMEOUT)


def work(rank: int, turns: int, folder: str) -> None:
    """The giver is rank 0, the taker rank 1, which prints its seconds."""
    store = TCPStore(address(0), PORT, 2, rank == 0, TIMEOUT)
    group = torchft.ProcessGroupGloo(TIMEOUT)
    group.configure(f"{address(0)}:{PORT}/bench", "bench", rank, 2)
    own = state(float(1 - rank))
    transports: dict[str, Any] = {
        OURS: state_server(rank, folder),
        "TorchFT's HTTPTransport": HTTPTransport(TIMEOUT, num_chunks=0),
        "the same in 4 chunks": HTTPTransport(TIMEOUT, num_chunks=4),
        "TorchFT's PGTransport, in place": PGTransport(group, TIMEOUT, torch.device("cpu"), lambda: own),
    }
    found: dict[str, list[float]] = {name: [] for name in transports}
    for turn in range(turns):
        for name, transport in transports.items():
            key = f"{turn} {name}"
            if rank == 0:
                store.set(key, transport.metadata().replace(socket.gethostname(), address(0)))
            where = store.get(key).decode()
            copies = isinstance(transport, StateServer)  # only the transfer is compared
            if copies:
                transport.quorum_id = turn
            if rank == 0 and copies:
                transport.send_checkpoint([1], turn, {"user": own, "torchft": {}}, TIMEOUT)
            group.barrier().wait()
            begin = time.perf_counter()
            if rank == 0 and not copies:
                transport.send_checkpoint([1], turn, own, TIMEOUT)
            elif rank != 0:
                taken = transport.recv_checkpoint(0, where, turn, TIMEOUT)
                found[name].append(time.perf_counter() - begin)
                assert all(float(tensor[-1]) == 1.0 for tensor in map(taken.get("user", taken).get, own)), name
                del taken
                if copies:
                    transport.quorum().close()
                for tensor in own.values():
                    tensor.zero_()
            group.barrier().wait()
            transport.disallow_checkpoint()
    if rank == 1:
        print(json.dumps(found))
    store.set(f"end {rank}", "")
    store.wait([f"end {1 - rank}"])


def measure(line: AbstractContextManager[list[str]], turns: int) -> dict[str, list[float]]:
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": INTERFACE, "OMP_NUM_THREADS": "1"}
    with line as names:
        ends = []
        try:
            for rank, name in enumerate(names):
                command = ["ip", "netns", "exec", name, sys.executable, "-m", __spec__.name, str(rank), str(turns)]
                ends.append(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True))
            printed, _ = ends[1].communicate(timeout=600)
            return json.loads(printed)
        finally:
            for process in ends:
                process.kill()
                process.wait()


def main() -> None:
    if len(sys.argv) == 3:
        with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # socket paths must be short
            return work(int(sys.argv[1]), int(sys.argv[2]), folder)
    if os.geteuid() != 0:
        sys.exit("tests.bench.healing: namespaces and token buckets are root's to make.")
    size = 4 * TENSORS * (NUMEL + 64)
    tables = Tables(__spec__.name)
    for name, (line, turns) in LINES.items():
        found = measure(line(), turns)
        title = f"{size / 1e9:.2f} GB, on a machine that giver and taker share; median (least to most):"
        tables.begin(name, "seconds", "GB/s", "times as long as ours", title=title)
        for transport, seconds in found.items():
            ratios = [theirs / ours for theirs, ours in zip(seconds, found[OURS], strict=True)]
            speed = size / statistics.median(seconds) / 1e9
            tables.row(transport, spread(seconds), round(speed, 3), spread(ratios))


if __name__ == "__main__":
    main()
