"""The base classes as the type checker sees them with TorchTitan 0.3, instead of ``monarch_titan/titan/bases.pyi``."""

from dataclasses import dataclass

from monarch_titan.titan.config_type import TrainerConfig
from monarch_titan.titan.v3 import trainer
from monarch_titan.titan.v3.trainer import Adapter as Adapter
from monarch_titan.titan.v3.trainer import Checkpointer as Checkpointer

class Trainer(trainer.Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(TrainerConfig): ...
