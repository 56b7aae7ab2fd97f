"""The memory of a host, and what its ranks will therefore do: keep copies, save in the background, or neither."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from monarch_titan.control.in_memory_checkpoint_rules import MEMORY_SHARE
from monarch_titan.estimate.throughput import find_gpu
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.estimate.memory import RankMemory
    from monarch_titan.training.trainer import MonarchTrainer


@dataclass(frozen=True, kw_only=True, slots=True)
class HostMemoryUse:
    """One use of a host's memory, in bytes. All are 0 if the job has no such use."""

    peak: int = 0
    required: int = 0
    """The free memory below which the ranks do without it."""
    pinned: int = 0
    """The part that a returning replica pins before it joins its peers."""


@dataclass(frozen=True, kw_only=True, slots=True)
class HostMemory:
    """The memory of the host with the largest ranks, in bytes. The processes themselves are not counted."""

    ranks: int
    free: float
    """At the start, by assumption. Infinite without a GPU to go by."""
    training: int
    """The items that ranks keep there even without snapshots."""
    healing: int
    """The peak while its ranks heal or serve a peer without copies. 0 without peers."""
    saving: HostMemoryUse
    """Checkpoints in the background, without copies."""
    copies: HostMemoryUse

    @property
    def has_copies(self) -> bool:
        return 0 < self.copies.required <= self.free

    @property
    def saves_in_background(self) -> bool:
        return self.has_copies or self.saving.required <= self.free

    @property
    def _use(self) -> HostMemoryUse:
        if self.has_copies:
            return self.copies
        return self.saving if self.saves_in_background else HostMemoryUse()

    @property
    def peak(self) -> int:
        return max(self.training, self.healing, self._use.peak)

    @property
    def pinned(self) -> int:
        return self._use.pinned

    def lines(self) -> Iterator[str]:
        """Describe each use on any host, and then the assumed one."""
        if self.healing:
            yield f"host memory to heal or to serve a peer: {gib(self.healing)} per host"
        if self.saving.peak:
            needed = f"they need {gib(self.saving.required)} free, or training waits for them"
            yield f"checkpoints in the background: {gib(self.saving.peak)} per host; {needed}"
        if self.copies.peak:
            needed = f"they need {gib(self.copies.required)} free, or they are off"
            yield f"in-memory checkpoints: {gib(self.copies.peak)} per host; {needed}"
        if math.isfinite(self.free) and self.peak:
            effects = [f"peak {gib(self.peak)}"]
            if self.copies.peak:
                effects.append(f"{'with' if self.has_copies else 'without'} in-memory checkpoints")
            if not self.saves_in_background:
                effects.append("and training waits for checkpoints")
            ranks = "1 rank" if self.ranks == 1 else f"{self.ranks} ranks"
            yield f"assumed host: {gib(self.free)} free for {ranks}; {', '.join(effects)}"

    def shortage(self) -> str | None:
        """Return a warning if the assumed host is too small."""
        if self.peak <= self.free:
            return None
        failing = "training" if self.training > self.free else "healing"
        return f"{failing} would run out of memory on such a host. Use more monarch.hosts_per_replica."


def usual_free_bytes(config: MonarchTrainer.Config) -> float:
    """Return the share of a replica's ranks in the usual host of ``monarch.target_gpu``."""
    if (name := config.monarch.target_gpu) is None:
        return math.inf
    gpu = find_gpu(name)
    return gpu.host_memory * config.monarch.procs_per_host / gpu.per_host


def count_host(config: MonarchTrainer.Config, memories: Sequence[RankMemory], free: float) -> HostMemory:
    """Count a host that has only the largest of some ranks."""
    monarch = config.monarch
    options = installed.titan_options(config)
    ranks = monarch.procs_per_host
    memory = max(memories, key=lambda each: each.snapshot)
    training = ranks * sum(memory.host.values())
    # A snapshot may be read until after the next exchange, whose ``streamed`` items then need blocks of their own.
    offloaded = training - ranks * memory.streamed_bytes
    snapshot = ranks * memory.snapshot
    saving = HostMemoryUse(peak=training + snapshot, required=offloaded + int(snapshot / MEMORY_SHARE), pinned=snapshot)
    slots = ranks * memory.slots
    with_mirrors = (1 + monarch.recovery.copies) * slots
    growth = 0 if memory.is_mirrored else ranks * memory.streamed_bytes
    copies = HostMemoryUse(
        peak=offloaded + with_mirrors + growth, required=offloaded + int(with_mirrors / MEMORY_SHARE), pinned=slots
    )
    return HostMemory(
        ranks=ranks,
        free=free,
        training=training,
        healing=training + snapshot - ranks * memory.residual if monarch.num_replicas > 1 else 0,
        saving=saving if options.checkpoints and not options.load_only else HostMemoryUse(),
        copies=HostMemoryUse() if monarch.recovery.copy_interval == 0 else copies,
    )


def gib(size: float) -> str:
    return f"{size / 2**30:,.2f} GiB"
