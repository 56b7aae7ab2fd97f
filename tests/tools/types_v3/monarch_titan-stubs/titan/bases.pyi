"""The base classes as the type checker sees them with TorchTitan 0.3, instead of ``monarch_titan/titan/bases.pyi``."""

from dataclasses import dataclass

from torchtitan.protocols.model_spec import ModelSpec

from monarch_titan.titan.contract import Sections
from monarch_titan.titan.v3 import trainer

class Trainer(trainer.Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Sections, trainer.Trainer.Config):
        model_spec: ModelSpec  # type: ignore[bad-override]  # a base configuration always has one
