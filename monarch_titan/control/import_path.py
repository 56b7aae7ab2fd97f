"""What a user's options name by its import path."""

from __future__ import annotations

import importlib
from typing import Any


def imported(path: str) -> Any:
    """Such as the class ``my_module.Mine``. Raises what importing it does."""
    module, _, name = path.rpartition(".")
    return getattr(importlib.import_module(module), name)
