"""Rules of parallelism that hold for every version of TorchTitan. Each check raises ConfigError."""

from __future__ import annotations

from typing import Any

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import at_least, require
from monarch_titan.titan import moved_names
from monarch_titan.titan.contract import TitanOptions, blocks_of
from monarch_titan.titan.model.trained_model import own_parts
from monarch_titan.titan.user_code.inspection import builds_stock


def check_degrees(options: TitanOptions) -> None:
    """Check the degrees against the ranks of one replica."""
    degrees = options.config.parallelism
    monarch = options.config.monarch
    path = "parallelism"
    world = monarch.ranks_per_replica
    names = ("data_parallel_replicate", "tensor_parallel", "pipeline_parallel", "context_parallel", "expert_parallel")
    at_least(1, degrees, path, *(f"{name}_degree" for name in names))
    shard = degrees.data_parallel_shard_degree
    rule = "be at least 1, or -1 for the remaining ranks"
    require(shard == -1 or shard >= 1, f"{path}.data_parallel_shard_degree", rule, shard)
    others = options.dp_replicate * options.cp * options.tp * options.pp
    shards = world // others if shard == -1 else shard
    if others * shards != world:
        hosts = monarch.hosts_per_replica
        procs = monarch.procs_per_host
        factors = {name: getattr(degrees, f"{name}_degree") for name in names[:-1]}
        factors = {name: degree for name, degree in factors.items() if degree > 1}
        if shard != -1:
            factors["data_parallel_shard"] = shard
        product = " * ".join(f"{path}.{name}_degree ({degree})" for name, degree in factors.items())
        raise ConfigError(
            f"{product} must {'divide' if shard == -1 else 'be'} the ranks of one replica, which are "
            f"monarch.hosts_per_replica ({hosts}) * monarch.procs_per_host ({procs}) = {world}.",
            related=[
                *(f"{path}.{name}_degree" for name in factors),
                "monarch.hosts_per_replica",
                "monarch.procs_per_host",
            ],
        )
    inner = shards * options.cp * options.tp
    rule = f"divide the ranks that share a pipeline stage's weights, dp_shard * cp * tp = {inner}"
    require(inner % options.ep == 0, f"{path}.expert_parallel_degree", rule, options.ep)


def module_configs(options: TitanOptions, *kinds: Any) -> list[Any]:
    """Return the configurations of all modules of these classes, or of their subclasses, in the model."""
    return [module for kind in kinds for _, module, *_ in options.model.traverse(kind.Config)]


def check_heads(options: TitanOptions) -> None:
    degree = options.tp
    modules = [getattr(layer, "attention", None) for layer in blocks_of(options.model)]
    attentions: list[Any] = [module for module in modules if hasattr(module, "n_heads")]
    heads = {attention.n_heads for attention in attentions}
    kv_heads = {getattr(attention, "n_kv_heads", None) or attention.n_heads for attention in attentions}
    for name, numbers in (("attention heads", heads), ("key and value heads", kv_heads - heads)):
        for number in sorted(numbers):
            rule = f"divide the {number} {name} of the model"
            require(number % degree == 0, "parallelism.tensor_parallel_degree", rule, degree)


def check_expert_count(options: TitanOptions, kind: type) -> None:
    """Check a degree of expert parallelism above 1. ``kind`` is a class of modules that have ``num_experts``."""
    option = "parallelism.expert_parallel_degree"
    experts = {module.num_experts for module in module_configs(options, kind)}
    own_modules, _ = own_parts(options.model)  # they may be experts
    require(bool(experts or own_modules), option, f"be 1 for {options.model_name}, which has no experts", options.ep)
    for number in experts:
        require(number % options.ep == 0, option, f"divide the {number} experts of the model", options.ep)


def check_stage_count(options: TitanOptions, parts: list[list[str]] | None) -> None:
    """Check the number of pipeline stages. ``parts`` lists the modules of each stage, if the user chose them."""
    from torch.distributed.pipelining.schedules import PipelineScheduleSingle, get_schedule_class

    degrees = options.config.parallelism
    pp = options.pp
    if parts is not None:
        rule = f"have a multiple of pipeline_parallel_degree ({pp}) parts"
        require(len(parts) % pp == 0, "parallelism.module_fqns_per_model_part", rule, len(parts))
    elif degrees.pipeline_parallel_layers_per_stage is None:
        layers = len(options.model.layers)
        schedule = degrees.pipeline_parallel_schedule
        stages = pp if issubclass(get_schedule_class(schedule), PipelineScheduleSingle) else 2 * pp
        # The embedding and the head count as layers, and may have a stage each.
        ends = degrees.pipeline_parallel_first_stage_less_layers + degrees.pipeline_parallel_last_stage_less_layers
        rule = f'make at most {layers + ends} stages for {layers} layers; with "{schedule}" it makes {stages}'
        require(stages <= layers + ends, "parallelism.pipeline_parallel_degree", rule, pp)


def require_whole_backward(schedule: str, reason: str) -> None:
    """Refuse a pipeline schedule that splits the backward pass."""
    unsplit = schedule.lower() not in ("dualpipev", "interleavedzerobubble", "zbvzerobubble")
    rule = 'be one of "1F1B", "GPipe", "Interleaved1F1B" and "LoopedBFS", which do not split the backward pass, with '
    require(unsplit, "parallelism.pipeline_parallel_schedule", rule + reason, schedule)


def loss_chunks(config: Any) -> int | None:
    """Return the number of equal chunks that TorchTitan's loss splits its input into.

    Returns None for a loss without chunks, and for a user's loss, which may accept uneven chunks.
    """
    return getattr(config.loss, "num_chunks", None) if builds_stock(config.loss) else None


def check_chunked_loss(config: Any) -> None:
    from torchtitan.components.loss import ChunkedLossWrapper

    if isinstance(config.loss, ChunkedLossWrapper.Config):
        reason = "a ChunkedLossWrapper, through which the last norm would get no gradient"
        require_whole_backward(config.parallelism.pipeline_parallel_schedule, reason)


def check_on_cpu(options: TitanOptions, checkpointer: Any, gpu_modules: list[Any]) -> None:
    """Refuse options that need a GPU, and models with one of the classes ``gpu_modules``."""
    require(
        not options.offloads,
        moved_names.path("training.enable_cpu_offload"),
        "be false without a GPU to offload from",
        True,
    )
    mode = getattr(checkpointer, "async_mode", None)
    rule = 'be "async" or "disabled" without a GPU'
    require(mode != "async_with_pinned_mem", "checkpoint.async_mode", rule, mode)
    for module in module_configs(options, *gpu_modules):
        kind = type(module).__qualname__.removesuffix(".Config")
        rule = f"give a model without {kind}, which needs a GPU"
        require(False, "torchtitan.config", rule, options.config.torchtitan.config)
