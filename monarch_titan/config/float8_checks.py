"""Whether ``[float8_comm]`` fits what a replica is, before any process starts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import at_least, require
from monarch_titan.options.sections import unused_paths

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

PATH = "float8_comm"
PATHS = ("all_gather", "reduce_scatter", "expert_dispatch", "between_replicas")
BLOCK = 128
"""Numbers that share a scale."""


def check_float8_comm(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError for a path that cannot be; degrees of parallelism were checked."""
    comm = config.float8_comm
    at_least(0, comm, PATH, "min_numel")
    _check_regions(config)
    needless = unused_paths(config)
    for path in ("all_gather", "reduce_scatter"):
        if getattr(comm, path) and path not in needless:
            _check_fsdp(config, path)
    if comm.expert_dispatch and "expert_dispatch" not in needless:
        _check_dispatch(config)


def _check_regions(config: MonarchTrainer.Config) -> None:
    ours, path = config.fault_tolerance, "fault_tolerance"
    at_least(0, ours, path, "replicas_per_region")
    if ours.replicas_per_region:
        rule = f"be true with {path}.replicas_per_region ({ours.replicas_per_region})"
        require(
            config.float8_comm.between_replicas, f"{PATH}.between_replicas", rule, config.float8_comm.between_replicas
        )
        rule = f"be gloo with {path}.replicas_per_region ({ours.replicas_per_region})"
        require(ours.process_group != "nccl", f"{path}.process_group", rule, ours.process_group)


def check_kernels(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError where a path needs code for this machine's GPU, and there is neither any nor a compiler."""
    from monarch_titan.float8 import compiled

    needless = unused_paths(config)
    paths = [path for path in PATHS if getattr(config.float8_comm, path) and path not in needless]
    if not paths or (architecture := compiled.architecture()) is None:
        return
    try:
        compiled.check(architecture)
    except compiled.NoCodeObjects as missing:
        raise ConfigError(f"{PATH}.{paths[0]} cannot be used here: {missing}") from missing


def _check_fsdp(config: MonarchTrainer.Config, path: str) -> None:
    symmetric = config.parallelism.enable_fsdp_symm_mem
    rule = f"be false with {PATH}.{path}, whose messages lie in memory of their own"
    require(not symmetric, "parallelism.enable_fsdp_symm_mem", rule, symmetric)


def _check_dispatch(config: MonarchTrainer.Config) -> None:
    from torchtitan.models.common.token_dispatcher import (
        AllToAllTokenDispatcher,
        LocalTokenDispatcher,
        TorchAOTokenDispatcher,
    )

    spec, path = config.model_spec, f"{PATH}.expert_dispatch"
    dispatchers = [part for _, part, *_ in spec.model.traverse(LocalTokenDispatcher.Config)]
    require(bool(dispatchers), path, f"be false for {spec.name} {spec.flavor}, which has no experts", True)
    for dispatcher in dispatchers:
        ours = type(dispatcher) in (AllToAllTokenDispatcher.Config, TorchAOTokenDispatcher.Config)
        name = type(dispatcher).__qualname__.removesuffix(".Config")
        require(ours, path, f'be false with {name}: it needs torchtitan.moe_comm_backend "standard"', True)
    columns = getattr(spec.model, "dim", BLOCK)
    rule = f"be false for {spec.name} {spec.flavor}, whose width {columns} is not a multiple of {BLOCK}"
    require(columns % BLOCK == 0, path, rule, True)
    checked = config.debug.spmd_typechecking
    require(not checked, "debug.spmd_typechecking", f"be false with {path}, which it knows no types of", checked)
