"""TorchTitan's own trainers for ``make bench-compare``, as configuration functions for its entry point.

Only the reader of the file, the data and the CPU kernels are ours. ``OPTIONS`` has the file and its overrides, as JSON.
"""

from __future__ import annotations

import json
import os
from dataclasses import fields
from typing import Any

from monarch_titan import load
from monarch_titan.titan import installed
from monarch_titan.titan.stepping.cpu import use_sum_reductions


def _values(config: Any, kind: type) -> dict[str, Any]:
    return {each.name: getattr(config, each.name) for each in fields(kind)}


def _config_of(trainer_class: Any) -> Any:
    class OnGloo(trainer_class.Config):
        def build(self) -> Any:
            trainer = trainer_class(self)
            for model in getattr(trainer, "engine", trainer).model_parts:
                use_sum_reductions(model)
                if hasattr(trainer, "ft_manager"):  # unlike the plain trainer, it does not set up the chunked loss
                    trainer.loss_fn.set_lm_head(model.lm_head)
                    model._skip_lm_head = True
            return trainer

    config = load(*json.loads(os.environ["OPTIONS"]))
    installed.cpu().adapt_to_device(config)
    return OnGloo(**_values(config, trainer_class.Config))


def plain() -> Any:
    """The trainer without fault tolerance."""
    from torchtitan.trainer import Trainer

    return _config_of(Trainer)


def with_torchft() -> Any:
    """TorchTitan 0.3's trainer with TorchFT's DiLoCo, without the cost of saving its data position in every step."""
    from torchtitan.config.override import apply_overrides
    from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager
    from torchtitan.experiments.torchft.config import FaultTolerance
    from torchtitan.experiments.torchft.optimizer import TorchFTOptimizersContainer
    from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer

    config = _config_of(FaultTolerantTrainer)
    apply_overrides(config.override, config)  # the CPU kernels, which this trainer would ignore
    config.optimizer = TorchFTOptimizersContainer.Config(**_values(config.optimizer, TorchFTOptimizersContainer.Config))
    # Healing includes the optimizer and the step only if checkpoints are enabled.
    config.checkpoint = TorchFTCheckpointManager.Config(enable=True, enable_ft_dataloader_checkpoints=False)
    config.fault_tolerance = FaultTolerance(
        enable=True,
        semi_sync_method="diloco",
        sync_steps=config.fault_tolerance.sync_steps,
        replica_id=int(os.environ["REPLICA_GROUP_ID"]),
        group_size=int(os.environ["NUM_REPLICA_GROUPS"]),
    )
    return config
