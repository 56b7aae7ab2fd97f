"""The type of a ``MonarchTrainer.Config``: our sections, and those of TorchTitan 0.4. For the type checker only."""

from dataclasses import dataclass

from torchtitan.trainer import Trainer

from monarch_titan.options.sections import Base, FaultTolerance, Float8Comm, Monarch

class Sections:
    torchtitan: Base
    fault_tolerance: FaultTolerance
    float8_comm: Float8Comm
    monarch: Monarch

@dataclass(kw_only=True, slots=True)
class TrainerConfig(Sections, Trainer.Config): ...
