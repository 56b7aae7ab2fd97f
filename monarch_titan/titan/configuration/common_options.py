"""The members of ``TitanOptions`` that both adapters read in the same way."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.distributed.fsdp import get_fsdp_reshard_after_forward_policy

from monarch_titan.titan import moved_names
from monarch_titan.titan.configuration.registry import BYTE_TOKENIZER, LOCAL_TEXT
from monarch_titan.titan.contract import DataloaderOptions, TitanOptions


def option(path: str) -> Any:
    """Return a property that reads and sets the option at a dotted path, or wherever it has moved."""
    return property(
        lambda self: moved_names.read(self.config, path), lambda self, new: moved_names.write(self.config, path, new)
    )


def derived(read: Callable[[Any], Any]) -> Any:
    """Return a property that is computed from the configuration."""
    return property(lambda self: read(self.config))


def dataset_of(section: str, loader: Any, name: object, path: Any, *, infinite: bool) -> DataloaderOptions:
    """Describe a dataloader's configuration. Another class may use the names of the options for other types."""
    name = name if isinstance(name, str) else ""
    return DataloaderOptions(
        section=section,
        name=name,
        path=path if isinstance(path, str | os.PathLike) else None,  # type: ignore[arg-type]
        loader=loader,
        infinite=infinite,
        sources=getattr(loader, "sources", []) if name == LOCAL_TEXT else [],
    )


def _bytes_of(dtype_option: str) -> Any:
    return derived(lambda config: TORCH_DTYPE_MAP[moved_names.read(config, dtype_option)].itemsize)


def _cuda_graphs(config: Any) -> bool:
    return not moved_names.read(config, "training.disable_cuda_graphs")


def _reshards(config: Any) -> bool:
    pipelined = config.parallelism.pipeline_parallel_degree > 1
    return get_fsdp_reshard_after_forward_policy(config.parallelism.fsdp_reshard_after_forward, pipelined)


def _float8_experts(config: Any) -> bool:
    table = config.torchtitan.converters.get("float8_grouped_experts")
    return table is not None and table.get("enable", True) and not table.get("emulate", False)


class CommonOptions(TitanOptions):
    """The base class of each version's ``TitanOptions``."""

    steps = option("training.steps")
    seed = option("debug.seed")
    collective_timeout = option("comm.train_timeout_seconds")
    first_collective_timeout = option("comm.init_timeout_seconds")
    tokenizer_folder = derived(lambda config: None if (path := config.hf_assets_path) == BYTE_TOKENIZER else path)
    dp_replicate = option("parallelism.data_parallel_replicate_degree")
    dp_shard = option("parallelism.data_parallel_shard_degree")
    cp = option("parallelism.context_parallel_degree")
    tp = option("parallelism.tensor_parallel_degree")
    pp = option("parallelism.pipeline_parallel_degree")
    ep = option("parallelism.expert_parallel_degree")
    param_dtype = option("training.mixed_precision_param")
    param_bytes = _bytes_of("training.mixed_precision_param")
    reduce_bytes = _bytes_of("training.mixed_precision_reduce")
    reshard_policy = option("parallelism.fsdp_reshard_after_forward")
    reshards = derived(_reshards)
    offloads = option("training.enable_cpu_offload")
    cuda_graphs = derived(_cuda_graphs)
    float8_experts = derived(_float8_experts)
    log_interval = option("metrics.log_freq")
    tensorboard = option("metrics.enable_tensorboard")
    tensorboard_folder = option("metrics.save_tb_folder")
    wandb = option("metrics.enable_wandb")
