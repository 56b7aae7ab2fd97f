"""The cost of ``fault_tolerance.outer_optimizer.orthogonalize`` on the busiest rank of a pipeline stage."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch

from monarch_titan.diloco.orthogonalize import kinds_of
from monarch_titan.estimate.throughput import COPY_EFFICIENCY, MATMUL_EFFICIENCY, NETWORK_EFFICIENCY, GpuSpec
from monarch_titan.titan import installed
from monarch_titan.titan.model.matrices import block_matrices, orthogonal_flops
from monarch_titan.titan.model.model_parts import RankModel, local

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

BF16 = torch.bfloat16.itemsize
FP32 = torch.float32.itemsize

TRAFFIC_BYTES = 78
"""Bytes per element that are read and written in the GPU's memory, besides those of the matrix products."""

MEMORY_BYTES = 14
"""Bytes of temporary memory per element of the whole matrices that a rank has at once."""


@dataclass(frozen=True, kw_only=True, slots=True)
class OrthogonalizingWork:
    """One rank's work in a window."""

    flops: float = 0.0
    elements: int = 0
    """Those of the whole matrices that the rank changes."""
    sent: int = 0
    """Bytes sent within the replica."""
    memory: int = 0
    """The most bytes of temporary memory."""

    def seconds(self, gpu: GpuSpec, ranks: int) -> float:
        """Return the time for which training waits, in a replica of ``ranks``."""
        wire = COPY_EFFICIENCY * gpu.link if ranks <= gpu.per_host else NETWORK_EFFICIENCY * gpu.network
        products = self.flops / (MATMUL_EFFICIENCY * gpu.bf16)
        passes = TRAFFIC_BYTES * self.elements / (COPY_EFFICIENCY * gpu.bandwidth)
        return products + passes + self.sent / wire


def count(config: MonarchTrainer.Config, rank_model: RankModel) -> OrthogonalizingWork:
    """Count a rank's work, which is none without the option. Fragments are assumed to have equal parts of each kind."""
    section = config.fault_tolerance
    if not (section.enable and section.outer_optimizer.orthogonalize):
        return OrthogonalizingWork()
    named = (each for module in rank_model.modules for each in module.named_parameters())
    parameters = [(installed.trainer().canonical_fqn(name), parameter) for name, parameter in named]
    flops = 0.0
    elements = 0
    sent = 0
    at_once = 0
    for kind, indices in kinds_of(parameters, block_matrices(rank_model.modules)).items():
        shards = [local(parameters[index][1]) for index in indices]
        matrices = sum(len(kind.stack_of(shard)) for shard in shards)
        fragments = max(1, min(section.num_fragments, len(indices)))
        replicating, sharding = kind.axes
        ranks = math.prod(axis.size for axis in (*replicating, *sharding))
        in_a_fragment = math.ceil(matrices / fragments / ranks)
        own = fragments * in_a_fragment
        size = kind.rows * kind.columns
        flops += own * sum(map(orthogonal_flops, kind.shapes))
        elements += own * size
        sent += 2 * len(sharding) * BF16 * own * size
        sent += len(replicating) * FP32 * sum(shard.numel() for shard in shards)
        at_once = max(at_once, min(in_a_fragment, kind.per_rank) * size)
    return OrthogonalizingWork(flops=flops, elements=elements, sent=sent, memory=MEMORY_BYTES * at_once)
