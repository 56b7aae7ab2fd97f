"""Checks of TorchTitan 0.4's options other than parallelism, before any process starts."""

from __future__ import annotations

import inspect
from collections.abc import Iterable

from torchtitan.models.common.moe import token_dispatcher

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import at_least, lookup, require
from monarch_titan.titan import moved_names
from monarch_titan.titan.configuration.names import MICROBATCHES, OPTIMIZERS
from monarch_titan.titan.configuration.registry import LOCAL_TEXT
from monarch_titan.titan.contract import TitanOptions, TrainerConfig, blocks_of
from monarch_titan.titan.rules import common_rules
from monarch_titan.titan.user_code.inspection import builds_stock, has_own_overrides
from monarch_titan.titan.v4 import compat, datasets, loggers
from monarch_titan.titan.v4.float8.quantization import (
    check_convertible,
    check_host,
    enabled_converters,
    unmatched_filter_notes,
)
from monarch_titan.titan.v4.from_v3 import param_groups
from monarch_titan.titan.v4.from_v3.translation import PIPELINE_BATCH
from monarch_titan.titan.v4.models import CONTEXT, REGIONS
from monarch_titan.titan.v4.text_loader import documents_per_sample, samples_per_microbatch
from monarch_titan.titan.v4.titan_options import titan_options


def check_training(config: TrainerConfig) -> None:
    """Raise ConfigError for an option of training, schedule, checkpoints or optimizer that is out of range."""
    at_least(1, config.training, "training", "steps", "num_tokens_per_microbatch_per_dp_rank")
    length = moved_names.read(config, CONTEXT)
    require(length >= 1, CONTEXT, "be at least 1", length)
    at_least(1, config.garbage_collector, "garbage_collector", "gc_freq")
    if builds_stock(config.optim) and builds_stock(config.optim.gradient_clipper):
        common_rules.check_max_norm(config, "optim")
    common_rules.check_intervals(titan_options(config))
    backend = config.comm.backend
    require(backend == "default", "comm.backend", "be a real backend that can connect replicas", backend)
    common_rules.check_checkpointer(titan_options(config), config.checkpointer, seed=config.create_seed_checkpoint)
    if builds_stock(config.optim.optimizer):
        _check_optimizers(config)
    _check_data(config)
    if moved_names.since(5):
        _check_state_is_whole(config)
        _check_balancers(config)
    check_convertible(config)
    known = compat.compile_region_names()
    regions = moved_names.read(config, REGIONS)
    # An override is imported only in the trainers, and may add regions.
    valid = set(regions) <= set(known) or has_own_overrides(config)
    require(valid, REGIONS, f"name only {', '.join(known)}", regions)
    for entry in config.override.imports:
        rule = f"name {moved_names.release().name}'s overrides, which are in torchtitan_recipes.overrides"
        require(not str(entry).startswith("torchtitan.overrides."), "override.imports", rule, entry)


def _check_optimizers(config: TrainerConfig) -> None:
    for index, optimizer in enumerate(config.optim.optimizer.optimizers):
        path = f"{OPTIMIZERS}.{index}"
        common_rules.check_pattern(f"{path}.pattern", optimizer.pattern)
        if type(optimizer) in param_groups.CLASSES.values():
            arguments = {name: getattr(optimizer, name) for name in param_groups.ARGUMENTS}
            common_rules.check_optimizer_arguments(path, param_groups.name_of(optimizer), arguments)
            both = getattr(optimizer, "fused", None) and getattr(optimizer, "foreach", None)
            require(not both, f"{path}.foreach", f"be false unless {path}.fused is", True)


def _check_data(config: TrainerConfig) -> None:
    view = titan_options(config)
    tokens = config.training.num_tokens_per_microbatch_per_dp_rank
    for data in (each for each in (view.data, view.validation_data) if each is not None and each.name == LOCAL_TEXT):
        samples = samples_per_microbatch(tokens, view.seq_len)
        if (documents := getattr(data.loader, "max_num_documents", None)) is not None:
            documents_per_sample(documents, samples, data.section)
    release = moved_names.release().name
    reason = f"with several data-parallel ranks, which {release} does not let read to the end of its datasets"
    if isinstance(config.dataloader, datasets.GrainDataLoader.Config):
        readers = view.dp_ranks * config.monarch.data_shards
        require(view.data.infinite or readers == 1, "dataloader.repeat", f"be true {reason}", False)
    if isinstance(getattr(config.validator, "dataloader", None), datasets.GrainDataLoader.Config):
        readers = view.dp_ranks * (config.monarch.data_shards if config.monarch.shard_validation else 1)
        require(view.validation_steps > 0 or readers == 1, "validator.steps", f"be at least 1 {reason}", -1)


def _check_state_is_whole(config: TrainerConfig) -> None:
    """Refuse the options that keep a part of the state where healing, checkpoints or the export would miss it."""
    option = "checkpointer.model_param_checkpoint_type_map"
    if lookup(config, option) is not None:
        raise ConfigError.must(option, "be None, because a resume and the export need all weights", "a function")
    for index, optimizer in enumerate(lookup(config, OPTIMIZERS, ())):
        # Healing gives the optimizer new tensors, while TorchTitan still saves those that it has offloaded.
        fraction = getattr(optimizer, "moment_cpu_offload_fraction", 0)
        rule = "be 0, because a replica cannot restore offloaded moments"
        require(not fraction, f"{OPTIMIZERS}.{index}.moment_cpu_offload_fraction", rule, fraction)


def _check_balancers(config: TrainerConfig) -> None:
    across_ranks = moved_names.imported("components.data.balancing.GlobalBalancer")
    for option in ("dataloader.balancer", "validator.dataloader.balancer"):
        if (kind := compat.owner(type(lookup(config, option)))) is None:
            continue
        if inspect.isabstract(kind):
            raise ConfigError.must(option, "get its class in the configuration function", "only a table of options")
        # Its collectives run in the thread that reads ahead, which each rank interrupts at another batch.
        if issubclass(kind, across_ranks) and config.fault_tolerance.enable:
            rule = "be a LocalBalancer or None with replicas, which rewind their data and take over each other's"
            raise ConfigError.must(option, rule, kind.__name__)


def check_converters_here(config: TrainerConfig) -> None:
    """Raise ConfigError if this host cannot run the converters."""
    common_rules.check_buildable(lambda: enabled_converters(config), check_host)


def check_float8_comm(config: TrainerConfig, paths: Iterable[str]) -> None:
    """Raise ConfigError if TorchTitan's options or the model rule out one of these options of ``[float8_comm]``."""
    scope = config.parallelism.fsdp_symm_mem_scope
    for path in paths:
        if path == "expert_dispatch":
            common_rules.check_dispatch(titan_options(config), token_dispatcher)
        elif path != "between_replicas":
            rule = f"be null with float8_comm.{path}, which uses its own buffers"
            require(scope is None, "parallelism.fsdp_symm_mem_scope", rule, scope)


def check_tokenizer(config: TrainerConfig) -> None:
    """Raise ConfigError if the tokenizer is missing or has more tokens than the model's vocabulary."""
    common_rules.check_vocabulary(titan_options(config))


def notes(config: TrainerConfig) -> list[str]:
    """Return a line for each option of TorchTitan's that is valid and may not have the expected effect."""
    lines = []
    view = titan_options(config)
    if (count := config.parallelism.num_pp_microbatches) > 1 and view.pp == 1:
        lines.append(f"{MICROBATCHES} = {count} has no effect without a pipeline: the local batch is one micro-batch")
    elif count == 1 and view.pp > 1:
        lines.append(
            f"{MICROBATCHES} = 1: only one stage of the pipeline works at a time; {PIPELINE_BATCH} divides a batch"
        )
    return (
        lines
        + loggers.notes(config)
        + _unestimated_notes(config)
        + _rope_notes(view)
        + unmatched_filter_notes(config)
        + common_rules.schedule_notes(view)
        + common_rules.tokenizer_notes(titan_options(config))
    )


def _unestimated_notes(config: TrainerConfig) -> list[str]:
    options = (f"activation_remat.{name}" for name in ("offload_block_input", "offload_regions", "block_overrides"))
    return [f"the estimates of memory and speed ignore {option}" for option in options if lookup(config, option)]


def _rope_notes(view: TitanOptions) -> list[str]:
    """Return a note if the context length was raised after the model was built. Short documents still train."""
    if not view.has_known_model:
        return []
    lengths = (lookup(block, "attention.rope.max_context_length") for block in blocks_of(view.model))
    built_for = min(filter(None, lengths), default=view.seq_len)
    if built_for >= view.seq_len:
        return []
    remedy = "set it in the file or pass it to load(), which build the model again"
    return [f"{CONTEXT} is {view.seq_len}, but RoPE has {built_for} positions, so a longer document fails; {remedy}"]
