"""Count the memory of one rank: exactly for sharded state, approximately for temporary buffers.

Memory peaks at three moments, whose temporary buffers never coexist. The total is the largest peak.

    state      parameters, buffers, gradients, optimizer states, outer state      from the first step on
    training   + gathered parameters, unreduced gradients, float8, activations, logits, gradients sent ahead
    exchange   + the flat buffer that replicas reduce, less the gradients, and whole matrices; or all buckets
    saving     + the weights that TorchTitan 0.3 gathers for a checkpoint

Not all of training's items coexist either. The loss comes before the gradients, and the backward pass frees activations
while it allocates gradients and their buckets. In a pipeline, buckets take the place of unreduced gradients.

As a rank does (``quorum.memory_headroom``), the count gives up what does not fit into ``monarch.target_gpu``: the outer
state goes to the host, and the synchronous sum follows the backward pass, or overwrites the gradients.

The allocator's fragmentation, the communication libraries' own buffers (0.5 to 2 GB) and workspaces are not counted.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import torch

from monarch_titan.control.in_memory_checkpoint_rules import MEMORY_SHARE, SLOTS
from monarch_titan.diloco.outer_optimizer import is_custom
from monarch_titan.estimate import orthogonalizing
from monarch_titan.estimate.throughput import capacity
from monarch_titan.quorum import sum_check
from monarch_titan.quorum.all_reduce import has_error_feedback
from monarch_titan.quorum.memory_headroom import AMPLE_SHARE, USABLE_SHARE
from monarch_titan.rank.tensors import PIECE
from monarch_titan.synchronous import buckets
from monarch_titan.titan import installed
from monarch_titan.titan.model.model_parts import RankModel, local
from monarch_titan.training.recovery.snapshot_sizes import outer_sizes

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

FP32 = 4

OUTER_STATE = "outer state"
EXCHANGE = "exchange between replicas"
SENT_AHEAD = "gradients sent ahead"
SAVED_GRADIENTS = "gradients for a second attempt"

STAGED_TENSORS = 5
"""Pieces of an outer state on the GPU at once: two of the global parameters, two of the momentum, and a difference."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RankMemory:
    """The bytes of one rank, by purpose."""

    state: dict[str, int]
    training: dict[str, int]
    exchange: dict[str, int]
    host: dict[str, int] = field(default_factory=dict)
    """The items in host memory: for lack of room, or with ``training.enable_cpu_offload``."""
    saving: dict[str, int] = field(default_factory=dict)
    apart: int = 0
    """The bytes of ``state`` and ``training`` that do not exist at the peak of a step."""
    freed: int = 0
    """The bytes of ``state`` that do not exist in an exchange."""
    streamed: frozenset[str] = frozenset()
    """The items of ``host`` that pass between the host and the GPU in each exchange."""
    derived: int = 0
    """The bytes of parameters that equal the global parameters after an outer step, so that a state can omit them."""
    is_mirrored: bool = False
    """Whether other hosts keep the copies too. The older one then never gives way to the ``streamed`` items."""
    residual: int = 0
    """The bytes of the outer state that are FP8's error feedback, which no other replica needs."""

    def lasting(self, item: str) -> int:
        """Return the bytes of an item of the state, wherever it is."""
        return (self.state | self.host).get(item, 0)

    @property
    def changing(self) -> int:
        """Bytes that each step changes, and that each copy therefore writes."""
        return self.lasting("parameters") + self.lasting("optimizer states")

    @property
    def items(self) -> dict[str, int]:
        """All items that use GPU memory at some point."""
        return self.state | self.training | self.exchange | self.saving

    @property
    def copied(self) -> int:
        """Bytes of a copy in host memory."""
        return self.changing + self.lasting(OUTER_STATE)

    @property
    def snapshot(self) -> int:
        """Bytes of host memory that healing or a background checkpoint takes for a while, if there are no copies."""
        return self.copied - self.derived

    @property
    def streamed_bytes(self) -> int:
        return sum(self.host[item] for item in self.streamed)

    @property
    def slots(self) -> int:
        """Bytes of host memory for a rank's copies on one host. They include the items that are ``streamed``."""
        beside = self.streamed_bytes if self.is_mirrored else 0
        return SLOTS * self.snapshot + self.derived + beside

    @property
    def total(self) -> int:
        """Peak bytes on the GPU."""
        return max(
            self.in_a_step,
            sum(self.state.values()) + max(sum(self.exchange.values()) - self.freed, sum(self.saving.values())),
        )

    @property
    def in_a_step(self) -> int:
        """Peak bytes on the GPU in the passes."""
        return sum(self.state.values()) + sum(self.training.values()) - self.apart


def rank_memory(config: MonarchTrainer.Config, rank_model: RankModel, host_bytes: float) -> RankMemory:
    """Count the bytes of one rank, whose host has ``host_bytes`` free."""
    section = config.fault_tolerance
    if not section.enable or installed.titan_options(config).offloads:
        return _memory(config, rank_model, overlaps=False)
    room = math.inf if (gpu := config.monarch.target_gpu) is None else capacity(gpu)
    on_host = MEMORY_SHARE * host_bytes / config.monarch.procs_per_host
    if section.semi_sync_method == "none":
        return _synchronous(config, rank_model, USABLE_SHARE * room, on_host)
    memory = _memory(config, rank_model, overlaps=False)
    keeps_gradients = bool(config.monarch.callbacks)
    on_gpu = replace(memory, freed=0 if keeps_gradients or section.applied_delay else memory.state["gradients"])
    # A checkpoint follows an outer step, and finds the same memory free.
    peak = max(memory.in_a_step, sum(memory.state.values()) + sum(memory.saving.values()) - on_gpu.freed)
    is_ample = peak + (sum(memory.exchange.values()) if keeps_gradients else 0) <= AMPLE_SHARE * room
    chooses_gpu = section.outer_state == "auto" and (is_ample or memory.state[OUTER_STATE] > on_host)
    if is_custom(section) or section.outer_state == "gpu" or chooses_gpu:
        return on_gpu
    shards = [local(parameter).numel() for _, parameter in _parameters(rank_model)]
    piece = min(sum(shards), max([PIECE, *shards]))
    return replace(
        memory,
        state={name: size for name, size in memory.state.items() if name != OUTER_STATE},
        host={OUTER_STATE: memory.state[OUTER_STATE]},
        exchange=memory.exchange | {"pieces of the outer state": STAGED_TENSORS * FP32 * piece},
        freed=0 if section.applied_delay else memory.state["gradients"],
        streamed=frozenset([OUTER_STATE]),
    )


def _synchronous(config: MonarchTrainer.Config, rank_model: RankModel, usable: float, on_host: float) -> RankMemory:
    memory = _memory(config, rank_model, overlaps=False)
    sizes = bucket_sizes(config, rank_model)
    all_buckets = FP32 * sum(sizes)
    if memory.in_a_step + all_buckets <= usable:
        return _memory(config, rank_model, overlaps=True)
    is_float32 = memory.state["gradients"] == all_buckets
    if sum(memory.state.values()) + all_buckets <= usable or not is_float32 or all_buckets > on_host:
        return memory
    exchange = {EXCHANGE: memory.exchange[EXCHANGE] - all_buckets + FP32 * max(sizes)}
    return replace(
        memory, exchange=exchange, host={SAVED_GRADIENTS: all_buckets}, streamed=frozenset([SAVED_GRADIENTS])
    )


def _memory(config: MonarchTrainer.Config, rank_model: RankModel, *, overlaps: bool) -> RankMemory:
    """Count the bytes of a rank that keeps its whole state on the GPU, unless it offloads."""
    parameters = list(_parameters(rank_model))
    buffers = [buffer for module in rank_model.modules for buffer in module.buffers()]
    lasting = state_memory(config, parameters)
    exchange = _exchange_bytes(config, parameters)
    sharded = lasting.state
    options = installed.titan_options(config)
    sizes = installed.model_size()
    saved, recomputed = sizes.activation_bytes(config, rank_model)
    training = {
        **_fsdp_buffers(config, rank_model),
        "activations": saved + recomputed,
        "logits": sizes.logit_bytes(config, rank_model),
    }
    kept = {"buffers": sum(_nbytes(buffer) for buffer in buffers)}
    if options.checkpoints and config.monarch.ranks_per_replica > 1 and (gathered := sizes.saving_bytes(rank_model)):
        lasting = replace(lasting, saving={"weights gathered for a checkpoint": gathered})
    if options.pp == 1:
        accumulates = (
            options.step_batch > options.local_batch * options.dp_ranks or config.monarch.global_batch == "fixed"
        )
        late = 0 if accumulates or options.cuda_graphs or options.offloads else sharded["gradients"]
        ahead = FP32 * sum(bucket_sizes(config, rank_model)[:-1])
        if ahead and overlaps and config.monarch.num_replicas > 1:
            training[SENT_AHEAD] = ahead
            late += ahead
        lasting = replace(lasting, apart=min(late + recomputed, training["logits"] + min(late, saved)))
    if whole_matrices := orthogonalizing.count(config, rank_model).memory:
        lasting = replace(lasting, exchange={"whole matrices": whole_matrices})
    if options.offloads:
        host = sharded | {EXCHANGE: exchange}
        return replace(lasting, state=kept, training=training, host=host)
    exchanged = {EXCHANGE: exchange}
    # The exchange overlaps with training, or a graph keeps the memory of the passes.
    if config.fault_tolerance.applied_delay or options.cuda_graphs:
        at_its_start = exchanged | lasting.exchange if whole_matrices else {}
        return replace(lasting, state=sharded | kept, training=training | exchanged, exchange=at_its_start)
    return replace(lasting, state=sharded | kept, training=training, exchange=exchanged | lasting.exchange)


def state_memory(config: MonarchTrainer.Config, parameters: list[tuple[str, torch.Tensor]]) -> RankMemory:
    """Count only the state that belongs to some parameters, which may be shards or whole."""
    outer = outer_sizes(config, parameters)
    state = {
        # The shard's storage, which FSDP pads to the size of the largest rank's.
        "parameters": sum(local(p).untyped_storage().nbytes() for _, p in parameters),
        "gradients": sum(_nbytes(p) for _, p in parameters if p.requires_grad),
        "optimizer states": installed.model_size().optimizer_bytes(config, parameters),
        OUTER_STATE: sum(outer.tensors),
    }
    section = config.fault_tolerance
    diloco = section.enable and section.semi_sync_method == "diloco"
    resets = diloco and section.num_fragments == 1 and not section.fragment_update_alpha
    frozen = sum(local(p).untyped_storage().nbytes() for _, p in parameters if not _is_exchanged(config, p))
    derived = state["parameters"] - frozen if resets else 0
    return RankMemory(
        state=state,
        training={},
        exchange={},
        derived=derived,
        residual=sum(outer.residuals),
        is_mirrored=config.monarch.recovery.copies > 0,
    )


def _is_exchanged(config: MonarchTrainer.Config, parameter: torch.Tensor) -> bool:
    section = config.fault_tolerance
    return parameter.requires_grad or (section.sync_frozen_parameters and section.semi_sync_method != "none")


def exchanged_numel(config: MonarchTrainer.Config, parameters: Iterable[tuple[str, torch.Tensor]]) -> int:
    """Return the elements of the shards that replicas exchange."""
    return sum(local(parameter).numel() for _, parameter in parameters if _is_exchanged(config, parameter))


def bucket_sizes(config: MonarchTrainer.Config, rank_model: RankModel) -> list[int]:
    """Return the elements of each bucket in which replicas sum a rank's gradients, if they do."""
    if not config.fault_tolerance.enable or config.fault_tolerance.semi_sync_method != "none":
        return []
    trained = [parameter for _, parameter in _parameters(rank_model) if parameter.requires_grad]
    return [bucket.numel for bucket in buckets.divide(rank_model.modules, trained)]


def _parameters(rank_model: RankModel) -> Iterator[tuple[str, torch.Tensor]]:
    for module in rank_model.modules:
        yield from module.named_parameters()


def _nbytes(tensor: torch.Tensor) -> int:
    return local(tensor).nbytes


def _exchange_bytes(config: MonarchTrainer.Config, parameters: list[tuple[str, torch.Tensor]]) -> int:
    """Return the bytes of the temporary buffer of an exchange.

    Fragments are assumed to have equal sizes. This is approximate, because they consist of whole parameters.
    """
    section = config.fault_tolerance
    if not section.enable:
        return 0
    fragment = -(-exchanged_numel(config, parameters) // section.num_fragments)
    exchange = FP32 * (fragment + sum_check.size(fragment))
    if section.semi_sync_method != "none" and has_error_feedback(config.float8_comm, fragment):
        return exchange + fragment * 33 // 32  # the quantized sum. The other communication buffers are small
    return exchange


def _fsdp_buffers(config: MonarchTrainer.Config, rank_model: RankModel) -> dict[str, int]:
    """Return the bytes of gathered parameters, unreduced gradients and FP8 buffers.

    FSDP prefetches one unit, so two are gathered at a time, in addition to units that are not resharded. The backward
    pass holds one unit's gradients in both the compute dtype and the reduce dtype. A pipeline neither reshards nor
    reduces until its last micro-batch, so it holds the parameters and gradients of all units. So does gradient
    accumulation with a deferred reduction.
    """
    options = installed.titan_options(config)
    units = rank_model.gathered_units()
    holds_all = options.pp > 1 or (
        options.defers_reduction and options.step_batch > options.local_batch * options.dp_ranks
    )
    policy = options.reshard_policy
    size = options.param_bytes
    reduced = options.reduce_bytes
    numels = sorted((numel for _, numel in units), reverse=True)
    if holds_all or not options.reshards:
        gathered = sum(numels)
    else:
        resident = [(name, numel) for name, numel in units if policy != "always" and name in ("", "norm", "lm_head")]
        transient = sorted((numel for name, numel in units if (name, numel) not in resident), reverse=True)
        gathered = sum(numel for _, numel in resident) + sum(transient[:2])
    largest = numels[0] if numels else 0
    accumulated = sum(numels) * reduced if holds_all else 0
    return {
        "gathered parameters": gathered * size,
        "unreduced gradients": accumulated + largest * (size + reduced),
        "float8": largest * _float8_bytes(config),
    }


def _float8_bytes(config: MonarchTrainer.Config) -> int:
    """Return FP8's extra bytes per parameter of a unit: cast weights, all-gather output and reduce-scatter buffers."""
    comm = config.float8_comm
    cast = 1 if installed.titan_options(config).quantized else 0
    gathered = 1 if comm.all_gather else 0
    scattered = 2 if comm.reduce_scatter else 0
    return cast + gathered + scattered
