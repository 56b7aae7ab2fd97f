"""The options of TorchTitan 0.3 that have another name in 0.4, or none. This module does not load TorchTitan."""

from __future__ import annotations

from typing import Any

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import SourcedValue, is_within, leaves, lookup
from monarch_titan.released import new_path

CONTEXT = "training.max_context_length"
MICROBATCH = "training.num_tokens_per_microbatch_per_dp_rank"
MICROBATCHES = "parallelism.num_pp_microbatches"
STEP_BATCH = "training.num_tokens_per_train_step"
OPTIMIZERS = "optim.optimizer.optimizers"
REGIONS = "model.local_compile_regions"

RATE = "optimizer.lr"

SHORT_NAMES = {
    f"optimizer.{name}": f"optimizer.param_groups.0.optimizer_kwargs.{name}"
    for name in ("lr", "betas", "eps", "weight_decay")
}
"""This package's names for the arguments of a job's only optimizer, with those of 0.3."""

RENAMED = {
    **{short: f"{OPTIMIZERS}.0.{short.removeprefix('optimizer.')}" for short in SHORT_NAMES},
    "training.seq_len": CONTEXT,
    "training.max_norm": "optim.max_norm",
    "training.gc_freq": "garbage_collector.gc_freq",
    "training.gc_debug": "garbage_collector.debug",
    "parallelism.module_fqns_per_model_part": "parallelism.pipeline_parallel_module_fqns_per_model_part",
    "parallelism.enable_fsdp_symm_mem": "parallelism.fsdp_symm_mem_scope",
    "comm.mode": "comm.backend",
    "dataloader.infinite": "dataloader.repeat",
    "validator.dataloader.infinite": "validator.dataloader.repeat",
    "checkpoint.create_seed_checkpoint": "create_seed_checkpoint",
    "checkpoint": "checkpointer",
    "activation_checkpoint": "activation_remat",
    "lr_scheduler": "optim.lr_scheduler",
    "optimizer.param_groups": OPTIMIZERS,
}
"""Options and whole tables that moved. The first match counts."""

VALUES: dict[str, dict[Any, Any]] = {
    "parallelism.enable_fsdp_symm_mem": {False: None, True: "all"},
    "comm.mode": {"default": "default", "fake_backend": "fake"},
}
"""The values of a renamed option that 0.4 supports, with their new form."""

COMPUTED = {
    "training.local_batch_size": MICROBATCH,
    "training.global_batch_size": STEP_BATCH,
    "parallelism.pipeline_parallel_microbatch_size": MICROBATCHES,
    "compile.enable": REGIONS,
    "compile.components": REGIONS,
    "optimizer.implementation": OPTIMIZERS,
}
"""Options whose successors depend on other options as well."""


# These two options keep their names in files, because 0.4 offers these choices only in Python.
ASYNC_TP = "compile.enable_async_tensor_parallel"
BALANCED = "debug.moe_force_load_balance"


REMOVED: dict[str, tuple[Any, str]] = {
    "parallelism.spmd_backend": ("spmd_types", "has no other backend"),
    "parallelism.context_parallel_ptrr_mask_key": (None, "chooses the mask itself"),
    "compile.backend": ("inductor", "has no other backend"),
    "optimizer.optimizer_factory_kwargs_by_name": ({}, "takes these arguments in Python"),
}
"""Options without a successor: the only accepted value, and the reason."""

IGNORED: dict[str, tuple[Any, str]] = {
    "activation_checkpoint.preserve_rng_state": (True, "never restores the random state"),
    "activation_checkpoint.force_recompute_mm_shapes_by_fqns": (
        ["moe.router.gate"],
        "recomputes named regions: activation_remat.recompute_regions",
    ),
    "activation_checkpoint.debug": (False, "records no traces of recomputed operators"),
    "activation_checkpoint.memory_budget": (0.5, "has no memory budget"),
    "activation_checkpoint.visualize_memory_budget_pareto": (False, "has no memory budget"),
}
"""Options without a successor that are reported as not applied: 0.3's default, and the reason."""

OLD_NAMES = (*RENAMED, *COMPUTED, *REMOVED, *IGNORED, ASYNC_TP, BALANCED)


def name_in_0_4(path: str) -> str:
    """Return the new path of an option that moved, and any other path unchanged."""
    if is_within(path, "optimizer.param_groups"):
        path = path.replace(".optimizer_kwargs", "").replace(".optimizer_name", ".name")
    return new_path(path, RENAMED)


def _predecessor(path: str) -> tuple[str, str] | None:
    """Return 0.3's and 0.4's name of the option or table that a path belongs to, if the path is new in 0.4."""
    return next(((old, new) for old, new in (RENAMED | COMPUTED).items() if is_within(path, new)), None)


def dialect_of(given: SourcedValue) -> str:
    """Return the version of TorchTitan that a file with a ``[torchtitan]`` table is written for."""
    options = dict(leaves(given))
    module = options.get("torchtitan.module")
    recipe = module is not None and is_within(str(module.value), "torchtitan_recipes")
    return "TorchTitan 0.4" if recipe or any(map(_predecessor, options)) else "TorchTitan 0.3 and 0.4"


def refuse_names_of_0_4(config: Any, given: SourcedValue) -> None:
    """Raise ConfigError for an option of TorchTitan 0.4, unless a user's class in ``config`` has such a field."""
    for path, item in leaves(given):
        if (names := _predecessor(path)) is not None and lookup(config, names[1], ...) is ...:
            raise ConfigError(
                f"{path} is an option of TorchTitan 0.4, but 0.3 is installed; install 0.4, or use "
                f"{names[0]}, which works on both.",
                where=item.where,
            )
