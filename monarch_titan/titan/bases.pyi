"""``bases.py`` as the type checker sees it: a base class must be one class, so these are those of ``v4``.

The check of ``v3`` finds ``tests/tools/types_v3`` before this file.
"""

from dataclasses import dataclass

from monarch_titan.titan.config_type import TrainerConfig
from monarch_titan.titan.v4 import trainer
from monarch_titan.titan.v4.trainer import Adapter as Adapter
from monarch_titan.titan.v4.trainer import Checkpointer as Checkpointer

class Trainer(trainer.Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(TrainerConfig): ...
