"""Check a replica's degrees of parallelism against its ranks, model and batch, for TorchTitan 0.4."""

from __future__ import annotations

import copy

from torchtitan.models.common.attention.attention import InnerAttention
from torchtitan.models.common.attention.cp_attention import AllGatherKVFlex, Ulysses
from torchtitan.models.common.decoder_sharding import norm_sharding_config
from torchtitan.models.common.moe.moe import RoutedExperts
from torchtitan.models.common.moe.sharding import routed_expert_weight_placement

from monarch_titan import upstream
from monarch_titan.errors import ConfigError, message_of, options_in
from monarch_titan.options.given import at_least, lookup, require
from monarch_titan.titan import moved_names
from monarch_titan.titan.configuration.names import ASYNC_TP, MICROBATCH, MICROBATCHES, STEP_BATCH
from monarch_titan.titan.contract import TitanOptions, TrainerConfig, blocks_of
from monarch_titan.titan.rules import common_parallelism as common
from monarch_titan.titan.v4 import compat, models
from monarch_titan.titan.v4.base_config import disable_cuda_graphs
from monarch_titan.titan.v4.components import BALANCER, selecting_keys
from monarch_titan.titan.v4.titan_options import titan_options

EXPERTS = "parallelism.expert_parallel_degree"


def check_parallelism(config: TrainerConfig) -> None:
    """Raise ConfigError for invalid parallelism. The world size is the number of ranks of one replica."""
    view = titan_options(config)
    common.check_degrees(view)
    _check_batch(view)
    if view.has_known_model:
        common.check_heads(view)
        _check_experts(view)
    _check_sharding(view)
    if view.cp > 1:
        _check_context_parallel(view)
    checked = copy.copy(config)
    disable_cuda_graphs(checked)
    try:
        checked.__post_init__()
    except (AssertionError, NotImplementedError, ValueError) as error:
        raise ConfigError(
            f"{view.model_name} cannot be trained this way: {message_of(error)}",
            related=options_in(str(error)),
        ) from error
    if view.pp > 1:
        _check_pipeline_parallel(view)


def _check_batch(view: TitanOptions) -> None:
    training = view.config.training
    degrees = view.config.parallelism
    at_least(1, degrees, "parallelism", "num_pp_microbatches")
    tokens = training.num_tokens_per_microbatch_per_dp_rank
    step = training.num_tokens_per_train_step
    halves = 2 if view.cp > 1 and degrees.context_parallel_load_balancer is not None else 1
    divisor = (view.tp if degrees.enable_sequence_parallel else 1) * view.cp * halves
    rule = f"give a multiple of {divisor} tokens for tensor ({view.tp}) and context ({view.cp}) parallelism"
    require(tokens % divisor == 0, MICROBATCH, rule, tokens)
    if chunks := common.loss_chunks(view.config):
        rule = f"give a multiple of loss.num_chunks ({chunks}) * context_parallel_degree ({view.cp}) tokens"
        require(tokens % (chunks * view.cp) == 0, MICROBATCH, rule, tokens)
    local = tokens * (degrees.num_pp_microbatches if view.pp > 1 else 1)
    rule = f"be -1 or give a multiple of {local} tokens per rank * {view.dp_ranks} data-parallel ranks"
    require(step < 0 or step % (local * view.dp_ranks) == 0, STEP_BATCH, rule, step)


def _check_experts(view: TitanOptions) -> None:
    if view.ep > 1:
        common.check_expert_count(view, models.MoE)
    release = moved_names.release().name
    rule = f"be at least parallelism.tensor_parallel_degree ({view.tp}) for a model with experts on {release}"
    require(view.ep >= view.tp or not models.parts(view.model, models.MoE), EXPERTS, rule, view.ep)


def _check_sharding(view: TitanOptions) -> None:
    """Refuse a model that was built for another parallelism. TorchTitan does not notice that."""
    rule = (
        "be as it was when the model was built: pass it to load(), and let a configuration function that makes "
        "its own layers take the argument parallelism"
    )
    wrong = routed_expert_weight_placement(enable_ep=view.ep == 1)
    for experts in models.parts(view.model, RoutedExperts):
        sharding = lookup(experts, "w13.sharding_config")
        require(sharding is None or sharding.state_shardings.get("weight") != wrong, EXPERTS, rule, view.ep)
    enabled = view.config.parallelism.enable_sequence_parallel
    wrong = norm_sharding_config(enable_sp=not enabled)
    for layer in blocks_of(view.model) if view.tp > 1 else ():
        sharding = getattr(getattr(layer, "attention_norm", None), "sharding_config", None)
        require(sharding != wrong, "parallelism.enable_sequence_parallel", rule, enabled)


def _check_context_parallel(view: TitanOptions) -> None:
    kinds = {compat.owner(type(module)) for module in common.module_configs(view, InnerAttention)}
    if any(issubclass(kind, AllGatherKVFlex) for kind in kinds):
        tokens = view.config.training.num_tokens_per_microbatch_per_dp_rank
        block = view.cp * upstream.CONTEXT_PARALLEL_BLOCK
        rule = f"give a multiple of {block} tokens for context_parallel_degree ({view.cp}) with flex attention"
        require(tokens % block == 0, MICROBATCH, rule, tokens)
    if any(issubclass(kind, Ulysses) for kind in kinds):
        for name in selecting_keys(view.config).get("parallelism", {}).values():
            require(name is None, BALANCER, "be null with this attention, which divides heads among ranks", name)


def _check_pipeline_parallel(view: TitanOptions) -> None:
    degrees = view.config.parallelism
    schedule = degrees.pipeline_parallel_schedule
    count = degrees.num_pp_microbatches
    rule = f"be 1 for {view.model_name}, which TorchTitan cannot cut into stages"
    supported = models.may_have_stages(compat.owner(type(view.model)))
    require(supported, "parallelism.pipeline_parallel_degree", rule, view.pp)
    if not view.has_known_model:
        return
    if not degrees.pipeline_parallel_schedule_csv:
        rule = f'make at least {view.pp} micro-batches for {view.pp} stages with "{schedule}"'
        require(schedule.upper() != "1F1B" or count >= view.pp, MICROBATCHES, rule, count)
        common.check_stage_count(view, degrees.pipeline_parallel_module_fqns_per_model_part)
    try:
        compat.check_pipeline(view.config)
    except (AssertionError, OSError, ValueError) as error:
        raise ConfigError(
            f'parallelism.pipeline_parallel_schedule "{schedule}" does not fit pipeline_parallel_degree ({view.pp}), '
            f"{view.model_name} and {MICROBATCHES} ({count}): {message_of(error)}",
            option="parallelism.pipeline_parallel_schedule",
            related=[MICROBATCHES],
        ) from error
    common.check_chunked_loss(view.config)


def check_without_accelerator(config: TrainerConfig) -> None:
    """Raise ConfigError for an option or a part of the model that needs a GPU."""
    require(not models.has_async_tp(config.model), ASYNC_TP, "be false without a GPU", True)
    if getattr(config.activation_remat, "offloads_activations", False):
        rule = "offload nothing without a GPU"
        raise ConfigError.must("activation_remat", rule, "offload_block_input or offload_regions")
    common.check_on_cpu(titan_options(config), config.checkpointer, list(models.BUFFERED))
