"""Old names of released modules: importing one gives the module that has its content now."""

from __future__ import annotations

import importlib
import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "monarch_titan.config.sections": "monarch_titan.options.sections",
    "monarch_titan.training.data": "monarch_titan.titan.text_loader",
    "monarch_titan.training.tokenizer": "monarch_titan.titan.byte_tokenizer",
}


class MovedModules(MetaPathFinder, Loader):
    """Imports the modules of ``MOVED``."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])
