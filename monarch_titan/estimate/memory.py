"""What one rank's memory is filled with: exact for what is sharded, an estimate for what comes and goes.

Two moments are compared, because what they need beside the state is never there together: the end of a forward pass
with the first blocks of the backward pass, and the exchange with the other replicas. The total is the larger one.

    state      parameters, buffers, gradients, optimizer states, outer state      from the first step on
    training   + gathered parameters, unreduced gradients, float8, activations, logits
    exchange   + the flat buffer that replicas reduce

The allocator's fragmentation, the communication libraries' own buffers (0.5 to 2 GB) and workspaces are not counted.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import torch

from monarch_titan import titan
from monarch_titan.training.tensors import local

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

FP32 = 4


@dataclass(frozen=True, kw_only=True, slots=True)
class Memory:
    """Bytes of one rank, by what they are for."""

    state: dict[str, int]
    training: dict[str, int]
    exchange: dict[str, int]
    host: dict[str, int] = field(default_factory=dict)
    """What ``training.enable_cpu_offload`` keeps in the host's memory instead, for this rank."""

    @property
    def items(self) -> dict[str, int]:
        """All that is on the device at some time."""
        return self.state | self.training | self.exchange

    @property
    def copied(self) -> int:
        """Bytes that a rank copies from a peer when its replica heals."""
        return sum((self.state | self.host).get(item, 0) for item in ("parameters", "optimizer states", "outer state"))

    @property
    def total(self) -> int:
        """Bytes on the device when it is fullest."""
        return sum(self.state.values()) + max(sum(self.training.values()), sum(self.exchange.values()))


def rank_memory(config: MonarchTrainer.Config, part: titan.Part) -> Memory:
    """Count the bytes of one rank."""
    parameters = list(_parameters(part))
    buffers = [buffer for module in part.modules for buffer in module.buffers()]
    outer, exchange = _between_replicas(config, parameters)
    sharded = {
        # The shard's storage, which FSDP pads to the size of the largest rank's.
        "parameters": sum(local(p).untyped_storage().nbytes() for _, p in parameters),
        "gradients": sum(_nbytes(p) for _, p in parameters if p.requires_grad),
        "optimizer states": titan.optimizer_bytes(config, parameters),
        "outer state": outer,
    }
    training = {
        **_fsdp_buffers(config, part),
        "activations": titan.activation_bytes(config, part),
        "logits": titan.logit_bytes(config, part),
    }
    kept = {"buffers": sum(_nbytes(buffer) for buffer in buffers)}
    if titan.facts(config).offloads:
        host = sharded | {"exchange between replicas": exchange}
        return Memory(state=kept, training=training, exchange={}, host=host)
    exchanged = {"exchange between replicas": exchange}
    if config.fault_tolerance.fragment_sync_delay:  # while it travels, the replica trains
        return Memory(state=sharded | kept, training=training | exchanged, exchange={})
    return Memory(state=sharded | kept, training=training, exchange=exchanged)


def _parameters(part: titan.Part) -> Iterator[tuple[str, torch.Tensor]]:
    for module in part.modules:
        yield from module.named_parameters()


def _nbytes(tensor: torch.Tensor) -> int:
    return local(tensor).nbytes


def _between_replicas(config: MonarchTrainer.Config, parameters: list[tuple[str, torch.Tensor]]) -> tuple[int, int]:
    """What the outer optimizer keeps (training/outer.py) and what an exchange needs for a moment (also gradients.py).

    Fragments are taken to be of equal size, which the parameters that they consist of allow more or less.
    """
    ours = config.fault_tolerance
    if not ours.enable:
        return 0, 0
    numel = sum(local(parameter).numel() for _, parameter in parameters)
    match ours.semi_sync_method:
        case "none":
            return 0, FP32 * sum(local(p).numel() for _, p in parameters if p.requires_grad)
        case "local_sgd":
            copies, fragment = 1, numel
        case "diloco":
            copies, fragment = 2 if ours.outer_optimizer.momentum else 1, -(-numel // ours.num_fragments)
        case method:
            raise AssertionError(f"a method without a count: {method}")
    float8, exchange = config.float8_comm, FP32 * (fragment + 1)
    if float8.between_replicas and float8.error_feedback and fragment >= float8.min_numel:
        # The residual, and the sum as it comes off the wire (float8/collectives.py). Other wire buffers are small.
        return (copies + 1) * FP32 * numel, exchange + fragment * 33 // 32
    return copies * FP32 * numel, exchange


def _fsdp_buffers(config: MonarchTrainer.Config, part: titan.Part) -> dict[str, int]:
    """Parameters in one piece and gradients before they are reduced.

    FSDP gathers the next unit while it computes one, so two are there, and those that are not resharded. A backward
    pass has one unit's gradients in the compute dtype and, to be reduced, in the reduce dtype. With pipeline
    parallelism gradients are reduced only after the last micro-batch and nothing is resharded between: all of it stays.
    """
    facts, units = titan.facts(config), part.gathered_units()
    policy, pipelined, size, reduced = facts.reshard_policy, facts.pp > 1, facts.param_bytes, facts.reduce_bytes
    numels = sorted((numel for _, numel in units), reverse=True)
    if pipelined or not facts.reshards:
        gathered = sum(numels)
    else:
        stays = [(name, numel) for name, numel in units if policy != "always" and name in ("", "norm", "lm_head")]
        passing = sorted((numel for name, numel in units if (name, numel) not in stays), reverse=True)
        gathered = sum(numel for _, numel in stays) + sum(passing[:2])
    largest = numels[0] if numels else 0
    waiting = sum(numels) * reduced if pipelined else 0
    return {
        "gathered parameters": gathered * size,
        "unreduced gradients": waiting + largest * (size + reduced),
        "float8": largest * _float8_copies(config),
    }


def _float8_copies(config: MonarchTrainer.Config) -> int:
    """Bytes a parameter of the unit at hand that float8 adds: its cast weights, what FSDP gathers of it in FP8, and
    what FSDP sends and receives of its gradient."""
    comm = config.float8_comm
    return titan.facts(config).quantized + comm.all_gather + 2 * comm.reduce_scatter
