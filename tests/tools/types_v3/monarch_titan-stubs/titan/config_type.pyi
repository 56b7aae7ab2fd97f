"""``monarch_titan/titan/config_type.pyi`` for TorchTitan 0.3."""

from dataclasses import dataclass

from torchtitan.protocols.model_spec import ModelSpec
from torchtitan.trainer import Trainer

from monarch_titan.options.sections import Base, FaultTolerance, Float8Comm, Monarch

class Sections:
    torchtitan: Base
    fault_tolerance: FaultTolerance
    float8_comm: Float8Comm
    monarch: Monarch

@dataclass(kw_only=True, slots=True)
class TrainerConfig(Sections, Trainer.Config):
    model_spec: ModelSpec  # type: ignore[bad-override]  # a base configuration always has one
