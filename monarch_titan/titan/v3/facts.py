"""The port's ``Facts``, read from the options of TorchTitan 0.3."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any

from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC, SelectiveAC
from torchtitan.distributed.fsdp import get_fsdp_reshard_after_forward_policy
from torchtitan.models.common.token_dispatcher import DeepEPTokenDispatcher, HybridEPTokenDispatcher

from monarch_titan.titan.port import Dataset, Facts
from monarch_titan.titan.v3.base_config import BYTE_TOKENIZER
from monarch_titan.titan.v3.quantization import compiles_model, enabled_converters


def _option(path: str) -> Any:
    """Return a property that reads and sets the option ``section.name``."""
    section, name = path.split(".")
    return property(
        attrgetter(f"config.{path}"), lambda self, value: setattr(getattr(self.config, section), name, value)
    )


def _derived(read: Callable[[Any], Any]) -> Any:
    """Return a property that is computed from the configuration."""
    return property(lambda self: read(self.config))


def _dataset(section: str, loader: Any) -> Dataset:
    """Describe a dataloader's configuration. A user's class may lack options that TorchTitan's has."""
    return Dataset(
        section=section,
        name=getattr(loader, "dataset", ""),
        path=getattr(loader, "dataset_path", None),
        encoding=getattr(loader, "encoding", ""),
        infinite=getattr(loader, "infinite", True),
    )


def _validation_data(config: Any) -> Dataset | None:
    enabled = getattr(config.validator, "enable", False)
    return _dataset("validator.dataloader", config.validator.dataloader) if enabled else None


def _microbatch(config: Any) -> int:
    if config.parallelism.pipeline_parallel_degree > 1:
        return config.parallelism.pipeline_parallel_microbatch_size
    return config.training.local_batch_size


def _reshards(config: Any) -> bool:
    pipelined = config.parallelism.pipeline_parallel_degree > 1
    return get_fsdp_reshard_after_forward_policy(config.parallelism.fsdp_reshard_after_forward, pipelined)


def _recomputed(config: Any) -> float:
    match config.activation_checkpoint:
        case FullAC.Config():
            return 1.0
        case SelectiveAC.Config():
            return 0.5
        case MemoryBudgetAC.Config(memory_budget=budget):
            return 1.0 - budget
    return 0.0


def _dispatches_per_host(config: Any) -> bool:
    kinds = (DeepEPTokenDispatcher.Config, HybridEPTokenDispatcher.Config)
    return any(any(config.model_spec.model.traverse(kind)) for kind in kinds)


class _Facts(Facts):
    steps = _option("training.steps")
    schedule_steps = _option("lr_scheduler.total_steps")
    seed = _option("debug.seed")
    validation_interval = _option("validator.freq")

    model_name = _derived(lambda config: f"{spec.name} {spec.flavor}" if (spec := config.model_spec) else "")
    is_language_model = _derived(lambda config: hasattr(config.model_spec.model, "layers"))
    tokenizer_folder = _derived(lambda config: None if (path := config.hf_assets_path) == BYTE_TOKENIZER else path)
    data = _derived(lambda config: _dataset("dataloader", config.dataloader))
    validation_data = _derived(_validation_data)
    validates = _option("validator.enable")
    validation_steps = _option("validator.steps")

    seq_len = _option("training.seq_len")
    microbatch = _derived(_microbatch)
    local_batch = _option("training.local_batch_size")
    global_batch = _option("training.global_batch_size")
    dp_replicate = _option("parallelism.data_parallel_replicate_degree")
    dp_shard = _option("parallelism.data_parallel_shard_degree")
    cp = _option("parallelism.context_parallel_degree")
    tp = _option("parallelism.tensor_parallel_degree")
    pp = _option("parallelism.pipeline_parallel_degree")
    ep = _option("parallelism.expert_parallel_degree")

    param_bytes = _derived(lambda config: TORCH_DTYPE_MAP[config.training.mixed_precision_param].itemsize)
    reduce_bytes = _derived(lambda config: TORCH_DTYPE_MAP[config.training.mixed_precision_reduce].itemsize)
    reshard_policy = _option("parallelism.fsdp_reshard_after_forward")
    reshards = _derived(_reshards)
    offloads = _option("training.enable_cpu_offload")
    bf16_optimizer_states = _derived(lambda config: config.optimizer.implementation == "fused_opt_states_bf16")
    recomputed = _derived(_recomputed)
    quantized = _derived(lambda config: bool(enabled_converters(config)))
    compiled = _derived(compiles_model)
    async_tp = _option("compile.enable_async_tensor_parallel")
    dispatches_per_host = _derived(_dispatches_per_host)

    checkpoints = _option("checkpoint.enable")
    load_only = _option("checkpoint.load_only")
    checkpoint_interval = _option("checkpoint.interval")
    checkpoint_folder = _option("checkpoint.folder")
    load_step = _option("checkpoint.load_step")
    loads_data_position = _derived(lambda config: "dataloader" not in config.checkpoint.exclude_from_loading)
    exports = _option("checkpoint.last_save_in_hf")

    log_interval = _option("metrics.log_freq")
    tensorboard = _option("metrics.enable_tensorboard")
    tensorboard_folder = _option("metrics.save_tb_folder")
    wandb = _option("metrics.enable_wandb")


def facts(config: Any) -> Facts:
    """Return a view of a ``MonarchTrainer.Config``."""
    return _Facts(config)
