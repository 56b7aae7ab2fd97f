"""The port's trainer and checkpointer over those of TorchTitan 0.3.

No code of TorchTitan's trainer is copied. Its components are replaced while it builds itself, and its loop stays the
loop.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torchtitan.trainer
from torchtitan.components.checkpointer import DATALOADER, CheckpointManager
from torchtitan.components.checkpointer.utils import canonical_fqn
from torchtitan.components.dataloader import DataloaderExhaustedError
from torchtitan.components.optimizer.utils import init_optim_state
from torchtitan.distributed import ParallelDims
from torchtitan.distributed.utils import set_pg_timeouts

from monarch_titan import upstream
from monarch_titan.options.overlay import derive
from monarch_titan.titan.hugging_face import find_experts
from monarch_titan.titan.port import BuildShard, Hooks
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.titan.v3 import compat, cpu
from monarch_titan.titan.v3.checkpoint_checks import DOCUMENTS, recorded
from monarch_titan.titan.v3.facts import facts
from monarch_titan.titan.v3.old_flags import accept_old_flags
from monarch_titan.titan.v3.optimizers import ChangedOptions, follow_schedules
from monarch_titan.titan.v3.quantization import convert_model

__all__ = ["Checkpointer", "Trainer", "canonical_fqn", "init_optim_state", "prepare"]


class Checkpointer(CheckpointManager):
    """TorchTitan's checkpointer, with the operations that differ between its versions."""

    @property
    def loads_data_position(self) -> bool:
        return DATALOADER not in self.exclude_from_loading

    def save_full_state(self, folder: Path) -> None:
        """Write the whole training state synchronously, regardless of the options."""
        compat.save_full_state(self, folder)


class Trainer(torchtitan.trainer.Trainer):
    """TorchTitan's trainer, which calls the port's hooks."""

    DataExhausted = DataloaderExhaustedError
    """Raised by ``train_step`` at the end of the data."""

    def __init__(self, config: Any, hooks: Hooks) -> None:
        self._port_hooks, self._joined = hooks, False
        self._replica_parts: tuple[Callable[[BuildShard], Any], type[Checkpointer]] | None = None
        self._micro_batches = 0
        upstream.install_loaded_positions()
        self.recorded_options = recorded(config)
        """The options to store with checkpoints. ``config`` itself changes during training."""
        super().__init__(config)
        if isinstance(self.dataloader, LocalTextDataLoader):
            self.recorded_options[DOCUMENTS] = self.dataloader.texts.documents
        self.changed_options = ChangedOptions(self.optimizers.optimizers, self.recorded_options["optimizer"])
        if isinstance(self.checkpointer, Checkpointer):
            find_experts(getattr(self.checkpointer, "sd_adapter", None))
        if self.parallel_dims.pp_enabled:
            compat.take_microbatches(self.pp_schedule)

    # Services for MonarchTrainer -------------------------------------------------------------------------------------

    def build_as_replica(self, open_data: Callable[[BuildShard], Any], checkpointer: type[Checkpointer]) -> None:
        """Replace the dataloader and the checkpointer, and hold back TensorBoard and W&B. Call it in ``on_meet``.

        Args:
            open_data: returns the dataloader. It is called after model and optimizers are built, so a spare can wait
                in it, and before the checkpointer is built, so it can change ``config.dump_folder``.
            checkpointer: replaces TorchTitan's checkpointer, but not a user's.
        """
        self._replica_parts, self._tracked_metrics = (open_data, checkpointer), self.config.metrics
        self.config.metrics = replace(self.config.metrics, enable_tensorboard=False, enable_wandb=False)

    def start_trackers(self) -> None:
        """Start TensorBoard and W&B, which ``build_as_replica`` has held back."""
        config = self.config
        config.metrics = self._tracked_metrics
        self.metrics_processor.logger = config.metrics.build(
            parallel_dims=self.parallel_dims,
            dump_folder=config.dump_folder,
            pp_schedule=config.parallelism.pipeline_parallel_schedule,
            config_dict=config.to_dict(),
        ).logger

    def reports_loss(self) -> bool:
        """Return whether this is the first rank that knows the loss. In a pipeline, only the last stage knows it."""
        dims, rank = self.parallel_dims, torch.distributed.get_rank()
        return rank % (dims.world_size // dims.pp) == 0 and (not dims.pp_enabled or self.pp_has_last_stage)

    def use_training_timeouts(self) -> None:
        """Replace the long startup timeout of the replica's process groups."""
        timeout = timedelta(seconds=self.config.comm.train_timeout_seconds)
        set_pg_timeouts(timeout=timeout, parallel_dims=self.parallel_dims)

    # TorchTitan's methods that lead to the hooks ---------------------------------------------------------------------

    def init_distributed(self) -> ParallelDims:
        dims = super().init_distributed()
        self._port_hooks.on_meet()
        spec = self.config.model_spec
        parallelize = spec.parallelize_fn
        spec.parallelize_fn = lambda model, **arguments: self._after_parallelize(parallelize(model, **arguments))
        return dims

    def _after_parallelize(self, model: torch.nn.Module) -> torch.nn.Module:
        config = self.config
        if upstream.accelerator() != "cuda":
            cpu.use_sum_reductions(model)
        if config.float8_comm.all_gather or config.float8_comm.reduce_scatter:
            from monarch_titan.float8 import fsdp

            fsdp.install(model, config.float8_comm)
        # TorchTitan calls no method between applying the user's overrides and building the dataloader.
        if self._replica_parts is not None:
            open_data, checkpointer = self._replica_parts
            self._replica_parts = None  # a pipeline comes here once per stage
            config.dataloader = sharded_loader(config.dataloader, config.monarch.shards, open_data)
            if type(config.checkpoint) is CheckpointManager.Config:
                config.checkpoint = derive(config.checkpoint, checkpointer.Config)
                config.checkpoint.last_save_model_only |= config.checkpoint.last_save_in_hf
        return model

    def should_continue_training(self) -> bool:
        # This is the first method that every loop calls after loading, including the loop of a derived trainer.
        if not self._joined:
            self._joined = True
            if self.step:
                follow_schedules(self.lr_schedulers.schedulers)
            self._port_hooks.on_loaded()
        return super().should_continue_training()

    def train_step(self, data_iterator: Any) -> None:
        self._micro_batches = 0
        super().train_step(data_iterator)

    def forward_backward_step(self, **kwargs: Any) -> torch.Tensor:
        loss = super().forward_backward_step(**kwargs)
        self._micro_batches += 1
        if self._micro_batches == self.gradient_accumulation_steps:
            self._port_hooks.on_gradients()
        return loss


def sharded_loader(loader: Any, shards: int, open_data: Callable[[BuildShard], Any]) -> Any:
    """Return a dataloader's configuration whose ``build`` lets ``open_data`` choose among ``shards`` shards.

    The result is an instance of the original class, so code that looks for it by type still finds it.
    """
    base = type(loader)

    class Sharded(base):  # type: ignore[misc, valid-type]
        __slots__ = ()

        def build(self, *, dp_world_size: int, dp_rank: int, **kwargs: Any) -> Any:
            if "snapshot_every_n_steps" in kwargs:
                # Between two snapshots, a loader with worker processes reports a position that it can only reach by
                # reading all batches since the last snapshot again.
                kwargs["snapshot_every_n_steps"] = 1

            def build_shard(shard: int) -> Any:
                rank = dp_world_size * shard + dp_rank
                return base.build(self, dp_world_size=dp_world_size * shards, dp_rank=rank, **kwargs)

            return open_data(build_shard)

    return derive(loader, Sharded)


def prepare(config: Any) -> None:
    """Adapt a configuration in place to this device, to FP8 communication and to low-precision layers."""
    cpu.adapt_to_device(config)
    adapt_float8_comm(config)
    convert_model(config)


def adapt_float8_comm(config: Any) -> None:
    """Disable unused paths of ``[float8_comm]`` and replace the token dispatchers. A second call changes nothing."""
    for path in facts(config).unused_float8_paths:
        setattr(config.float8_comm, path, False)
    if config.float8_comm.expert_dispatch:
        from monarch_titan.titan.v3.float8_dispatch import OVERRIDE

        entry = (OVERRIDE, {"element": config.float8_comm.format})
        if entry not in config.override.imports:
            config.override.imports = [*config.override.imports, entry]


accept_old_flags()  # at import: TorchTitan parses its command line right after it has imported --module
