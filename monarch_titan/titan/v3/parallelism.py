"""Check a replica's degrees of parallelism against its ranks, model and batch before any process starts.

TorchTitan checks most of these rules only in the trainers, minutes after the launch, and a few not at all.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from monarch_titan import upstream
from monarch_titan.errors import ConfigError, message_of
from monarch_titan.options.given import require
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.model.model_parts import as_config_errors
from monarch_titan.titan.rules.common_parallelism import (
    check_chunked_loss,
    check_degrees,
    check_expert_count,
    check_heads,
    check_on_cpu,
    check_stage_count,
    loss_chunks,
    module_configs,
    require_whole_backward,
)
from monarch_titan.titan.user_code.inspection import InspectionFailed
from monarch_titan.titan.user_code.tree import deep_copy
from monarch_titan.titan.v3 import compat
from monarch_titan.titan.v3.titan_options import titan_options

if TYPE_CHECKING:
    from torchtitan.distributed import ParallelDims


def check_parallelism(config: TrainerConfig) -> None:
    """Raise ConfigError for invalid parallelism. The world size is the number of ranks of one replica."""
    from torchtitan.distributed import ParallelDims

    view = titan_options(config)
    check_degrees(view)
    dims = ParallelDims.from_config(config.parallelism, config.monarch.ranks_per_replica)
    _check_shapes(config, dims)
    if dims.pp > 1:
        rule = f"be 1 for {view.model_name}, which TorchTitan cannot cut into stages"
        require(config.model_spec.pipelining_fn is not None, "parallelism.pipeline_parallel_degree", rule, dims.pp)
    if not view.has_known_model:
        _check_model(config)
        return
    check_heads(view)
    _check_model(config)
    _check_experts(config)
    if dims.cp > 1:
        _check_context_parallel(config)
    if dims.pp > 1:
        _check_pipeline_parallel(config, dims)


def _check_shapes(config: TrainerConfig, dims: ParallelDims) -> None:
    training = config.training
    sequence_parallel = config.parallelism.enable_sequence_parallel
    divisor = (dims.tp if sequence_parallel else 1) * (2 * dims.cp if dims.cp > 1 else 1)
    rule = f"be divisible by {divisor} for tensor_parallel_degree ({dims.tp}) and context_parallel_degree ({dims.cp})"
    require(training.seq_len % divisor == 0, "training.seq_len", rule, training.seq_len)
    if chunks := loss_chunks(config):
        rule = f"be divisible by loss.num_chunks ({chunks}) * context_parallel_degree ({dims.cp})"
        require(training.seq_len % (chunks * dims.cp) == 0, "training.seq_len", rule, training.seq_len)
    batch = training.local_batch_size
    ranks = dims.dp_replicate * dims.dp_shard
    rule = f"be -1 or a multiple of training.local_batch_size ({batch}) * data-parallel ranks in a replica ({ranks})"
    size = training.global_batch_size
    # TorchTitan takes any negative number for "no accumulation".
    require(size < 0 or (size > 0 and size % (batch * ranks) == 0), "training.global_batch_size", rule, size)


def _check_model(config: TrainerConfig) -> None:
    """Run the model's checks, such as the maximum sequence length and tied weights in a pipeline."""
    spec = config.model_spec
    backend = config.parallelism.spmd_backend
    needs_spmd_types = spec.name == "muse_glimmer"
    rule = f'be "spmd_types" for {spec.name}, which needs this backend and torch 2.14 or newer'
    require(not needs_spmd_types or backend == "spmd_types", "parallelism.spmd_backend", rule, backend)
    with (
        contextlib.suppress(InspectionFailed),
        as_config_errors(f"{spec.name} {spec.flavor} cannot be trained this way"),
    ):
        deep_copy(spec.model).update_from_config(config=config)


def _check_experts(config: TrainerConfig) -> None:
    from torchtitan.models.common.token_dispatcher import LocalTokenDispatcher

    degrees = config.parallelism
    path = "parallelism"
    if degrees.expert_parallel_degree == 1:
        return
    check_expert_count(titan_options(config), LocalTokenDispatcher)
    works = degrees.enable_sequence_parallel or degrees.spmd_backend != "partial_dtensor"
    rule = (
        f"be true with both tensor_parallel_degree ({degrees.tensor_parallel_degree}) and expert_parallel_degree "
        f'({degrees.expert_parallel_degree}) above 1 and spmd_backend "partial_dtensor", which cannot hand experts '
        "tokens that are not sharded"
    )
    require(works or degrees.tensor_parallel_degree == 1, f"{path}.enable_sequence_parallel", rule, False)


def _check_context_parallel(config: TrainerConfig) -> None:
    from torchtitan.models.common.attention import FlexAttention, VarlenAttention

    degrees = config.parallelism
    path = "parallelism"
    spec = config.model_spec
    degree = degrees.context_parallel_degree
    balancer = degrees.context_parallel_load_balancer
    unsupported = spec.name in ("kimi_k2_5", "qwen3_5") or bool(module_configs(titan_options(config), VarlenAttention))
    rule = f"be 1 for {spec.name} {spec.flavor}, whose attention TorchTitan cannot divide along the sequence"
    require(not unsupported, f"{path}.context_parallel_degree", rule, degree)
    rule = 'be "headtail", "ptrr" or null'
    require(balancer in (None, "headtail", "ptrr"), f"{path}.context_parallel_load_balancer", rule, balancer)
    masks = ("basic_mask", "sliding_window_mask")
    key = degrees.context_parallel_ptrr_mask_key
    rule = f'be one of {", ".join(masks)} for {spec.name} with context_parallel_load_balancer "ptrr"'
    valid = spec.name != "gpt_oss" or balancer != "ptrr" or key in masks
    require(valid, f"{path}.context_parallel_ptrr_mask_key", rule, key)
    block = degree * upstream.CONTEXT_PARALLEL_BLOCK
    rule = f"be divisible by {block} for context_parallel_degree ({degree}) with flex attention, which masks by blocks"
    fits = config.training.seq_len % block == 0 or not module_configs(titan_options(config), FlexAttention)
    require(fits, "training.seq_len", rule, config.training.seq_len)


def _check_pipeline_parallel(config: TrainerConfig, dims: ParallelDims) -> None:
    from torchtitan.distributed.activation_checkpoint import SelectiveAC

    path = "parallelism"
    spec = config.model_spec
    schedule = config.parallelism.pipeline_parallel_schedule
    _check_stages(config, dims.pp)
    try:
        compat.check_pipeline(config, dims)
    except (AssertionError, OSError, ValueError) as error:
        raise ConfigError(
            f'{path}.pipeline_parallel_schedule "{schedule}" does not fit pipeline_parallel_degree ({dims.pp}), '
            f"{spec.name} {spec.flavor} and training.local_batch_size ({config.training.local_batch_size}): "
            f"{message_of(error)}",
            option=f"{path}.pipeline_parallel_schedule",
            related=["training.local_batch_size"],
        ) from error
    if isinstance(config.activation_checkpoint, SelectiveAC.Config):
        require_whole_backward(schedule, "selective activation checkpointing, which forbids a second pass")
    check_chunked_loss(config)


def _check_stages(config: TrainerConfig, pp: int) -> None:
    """Check the pipeline rules for which torch's messages are unclear."""
    from torch.distributed.pipelining.schedules import Schedule1F1B, get_schedule_class

    degrees = config.parallelism
    path = "parallelism"
    batch = config.training.local_batch_size
    micro = degrees.pipeline_parallel_microbatch_size
    schedule = degrees.pipeline_parallel_schedule
    rule = f"be a positive divisor of training.local_batch_size ({batch})"
    require(micro >= 1 and batch % micro == 0, f"{path}.pipeline_parallel_microbatch_size", rule, micro)
    if degrees.pipeline_parallel_schedule_csv:
        return  # the file defines the stages
    try:
        kind = get_schedule_class(schedule)
    except ValueError as error:
        option = f"{path}.pipeline_parallel_schedule"
        raise ConfigError.must(option, "be a schedule that torch knows", f'"{schedule}"') from error
    size = f"micro-batches of {path}.pipeline_parallel_microbatch_size ({micro})"
    rule = f'make at least {pp} {size} for {pp} stages with "{schedule}"'
    require(kind is not Schedule1F1B or batch // micro >= pp, "training.local_batch_size", rule, batch)
    check_stage_count(titan_options(config), degrees.module_fqns_per_model_part)


def check_without_accelerator(config: TrainerConfig) -> None:
    from torchtitan.models.common import dist_gemm, token_dispatcher

    dispatchers = [getattr(token_dispatcher, f"{name}EPTokenDispatcher") for name in ("Deep", "Hybrid", "MinimalAsync")]
    gemms = [dist_gemm.AllGatherFusedFeedForward, dist_gemm.AllGatherFusedQKVLinear, dist_gemm.RowParallelLinear]
    check_on_cpu(titan_options(config), config.checkpoint, [*dispatchers, *gemms])
