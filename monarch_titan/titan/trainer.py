"""The parts of the port's trainer that all versions of TorchTitan share."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch

from monarch_titan import titan, upstream
from monarch_titan.options.overlay import derive
from monarch_titan.titan import compat, cpu
from monarch_titan.titan.port import BuildShard


class ReplicaServices:
    """Methods of ``titan.Trainer`` that MonarchTrainer calls."""

    config: Any
    parallel_dims: Any
    pp_has_last_stage: bool
    replica_parts: tuple[Callable[[BuildShard], Any], Any] | None = None
    """The arguments of ``build_as_replica``."""

    def build_as_replica(self, open_data: Callable[[BuildShard], Any], checkpointer: type) -> None:
        """Replace the dataloader and the checkpointer, and hold back TensorBoard and W&B.

        Call it in ``on_process_group``.

        Args:
            open_data: returns the dataloader. It is called after model and optimizers are built, so a spare can wait
                in it, and before the checkpointer is built, so it can change ``config.dump_folder``.
            checkpointer: replaces TorchTitan's checkpointer, but not a user's.
        """
        self.replica_parts, self.tracked_metrics = (open_data, checkpointer), self.config.metrics
        self.config.metrics = replace(self.config.metrics, enable_tensorboard=False, enable_wandb=False)
        compat.skip_final_sleep()  # the controller waits for all ranks

    def reports_loss(self) -> bool:
        """Return whether this is the first rank that knows the loss. In a pipeline, only the last stage knows it."""
        dims, rank = self.parallel_dims, torch.distributed.get_rank()
        return rank % (dims.world_size // dims.pp) == 0 and (not dims.pp_enabled or self.pp_has_last_stage)

    def diverged(self, error: BaseException) -> bool:
        """Return whether an error of training means that the loss, a gradient or a parameter is not finite."""
        return isinstance(error, FloatingPointError)

    def other_tensor_states(self) -> dict[str, Any]:
        """Return the stateful objects besides model and optimizers whose tensors a healing replica needs, by name."""
        return {}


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


def install_collectives(model: torch.nn.Module, config: Any, **options: Any) -> None:
    """Adapt the FSDP collectives of a parallelized model to the device and to ``[float8_comm]``."""
    if upstream.accelerator() != "cuda":
        cpu.use_sum_reductions(model)
    if config.float8_comm.all_gather or config.float8_comm.reduce_scatter:
        from monarch_titan.float8 import fsdp

        fsdp.install(model, config.float8_comm, **options)


def adapt_float8_comm(config: Any) -> None:
    """Disable unused paths of ``[float8_comm]`` and replace the token dispatchers. A second call changes nothing."""
    for path in titan.facts(config).unused_float8_paths:
        setattr(config.float8_comm, path, False)
    if config.float8_comm.expert_dispatch:
        dispatch = importlib.import_module(f"{titan.__name__}.{titan.version()}.float8_dispatch")
        entry = (dispatch.OVERRIDE, {"element": config.float8_comm.format})
        if entry not in config.override.imports:
            config.override.imports = [*config.override.imports, entry]
