"""The base classes as the type checker sees them: those of TorchTitan 0.3. Nothing imports this module at run time.

A base class must be one class for the type checker. Its check of 0.4 finds ``tests/tools/titan4_types`` before this
file.
"""

from dataclasses import dataclass

from torchtitan.protocols.model_spec import ModelSpec

from monarch_titan.titan.contract import Sections
from monarch_titan.titan.v3 import trainer
from monarch_titan.titan.v3.text_loader import LocalTextDataLoader as LocalTextDataLoader
from monarch_titan.titan.v3.trainer import Adapter as Adapter
from monarch_titan.titan.v3.trainer import Checkpointer as Checkpointer

class Trainer(trainer.Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Sections, trainer.Trainer.Config):
        model_spec: ModelSpec  # type: ignore[bad-override]  # a base configuration always has one
