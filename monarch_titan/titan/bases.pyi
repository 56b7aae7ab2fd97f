"""The base classes as the type checker sees them: those of ``v4``. Nothing imports this module at run time.

A base class must be one class for the type checker. Its check of ``v3`` finds ``tests/tools/types_v3`` before this
file.
"""

from dataclasses import dataclass

from monarch_titan.titan.contract import Sections
from monarch_titan.titan.v4 import trainer

class Trainer(trainer.Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Sections, trainer.Trainer.Config): ...
