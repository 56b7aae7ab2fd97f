"""The memory of a rehearsal's host, whose other ranks take as much of it as rank 0, and the state from another host."""

from __future__ import annotations

import contextlib
import os
import weakref
from types import SimpleNamespace
from unittest import mock

import torch

from monarch_titan.host.services import HostServer
from monarch_titan.snapshots import store_client
from monarch_titan.snapshots.memory_file import WriterMemory
from monarch_titan.snapshots.store import SnapshotLabel, SnapshotStore

HAS_CONTENTS = 2**18
"""The bytes of the largest tensor of float32 that is not hollow."""


class Host:
    """Counts the rank's tensors on the CPU and its files in the store. ``size`` bytes are free at the start."""

    def __init__(self, size, ranks):
        self.size, self._ranks = size, ranks
        self.store = HostServer(os.getcwd(), SnapshotStore(shared=False, available=self._available)).store
        self.peaks = {}
        self._in_files = 0
        add_segments = WriterMemory._add_segments

        def counted(memory, layout):
            before = memory.size
            offsets = add_segments(memory, layout)
            if added := memory.size - before:
                self._count(added)
                weakref.finalize(memory._segments[-1].mapping, self._count, -added)
            return offsets

        WriterMemory._add_segments = counted

    def _count(self, size):
        self._in_files += size
        torch.ops.sim.add_host_memory(size)

    def _available(self):
        """A real store counts its files as free. These have hardly a page that is touched, so it cannot."""
        return self.size - self._ranks * (torch.ops.sim.add_host_memory(0) - self._in_files)

    def note_peak(self, name):
        """Note the most memory since the last call."""
        self.peaks[name] = self._ranks * torch.ops.sim.take_most_host_memory()


def described(written, snapshot):
    """Return all that ``received`` needs of a snapshot."""
    small = {block[0]: bytes(written.memory.view(block)) for block in written.blocks if block[1] <= HAS_CONTENTS}
    return written.blocks, snapshot.structure, small


@contextlib.contextmanager
def received(rank_slots, description):
    """Yield a snapshot as from another host. Only its small tensors are sent."""
    blocks, structure, small = description
    connection = SimpleNamespace(is_local=False, stream=SimpleNamespace(close=lambda: None))

    def over_tcp(moves, memory, _):
        for move in moves:
            if move.source in small:
                memory.view((move.target, move.size))[:] = small[move.source]

    with (
        mock.patch.object(
            rank_slots, "_reading", lambda *_: contextlib.nullcontext((connection, blocks, structure, -1))
        ),
        mock.patch.object(store_client, "over_tcp", over_tcp),
        rank_slots.read(
            store_client.SnapshotPlace(store="", replica=1, label=SnapshotLabel(0, 0, "", "peer", 0))
        ) as state,
    ):
        yield state
