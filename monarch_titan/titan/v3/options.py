"""Find wrong keys and types in a second: TorchTitan, whose import takes ten, is not loaded for it.

``torchtitan_0_3.py`` has the options of TorchTitan's own configurations. It counts only where the installed TorchTitan
is the one that it was made from, and nothing is refused here that could be right: all else is left to ``loader.build``.
"""

from __future__ import annotations

import functools
import hashlib
import importlib.util
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from monarch_titan.options.sections import Base
from monarch_titan.titan.v3 import schema as known


@dataclass(frozen=True, kw_only=True, slots=True)
class Classes:
    """The classes that a file chooses by a name of ours, such as ``dataset = "local_text"`` or ``mode = "full"``."""

    local_text: Any
    streamed_text: Any
    byte_tokenizer: Any
    tokenizer: Any
    checkpointing: Mapping[str, Any]
    """By ``activation_checkpoint.mode``."""
    derive: Callable[[Any, Any], Any]
    """Makes one class's configuration of another's."""


CLASSES = Classes(
    local_text=known.LocalTextDataLoader,
    streamed_text=known.HuggingFaceTextDataLoader,
    byte_tokenizer=known.ByteTokenizer,
    tokenizer=known.HuggingFaceTokenizer,
    checkpointing={
        "selective": known.SelectiveAC,
        "full": known.FullAC,
        "memory_budget": known.MemoryBudgetAC,
        "none": type(None),
    },
    derive=lambda config, cls: cls(),
)
"""The classes that a file chooses by name, with their options only."""


@functools.cache
def sources() -> str:
    """A digest of the installed TorchTitan's code, which a fork of it does not share; empty without one."""
    found, digest = importlib.util.find_spec("torchtitan"), hashlib.blake2b(digest_size=16)
    for folder in found.submodule_search_locations or () if found is not None else ():
        for path in sorted(Path(folder).rglob("*.py")):
            digest.update(path.relative_to(folder).as_posix().encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()


def outline(base: Base) -> Any:
    """A configuration with the options of the one that ``base`` names, or None if they are not known for certain."""
    name = f"{base.module}:{base.config}"
    made = next((make for names, make in known.CONFIGURATIONS if name in names.split()), None)
    return made() if made is not None and sources() == known.SOURCES else None
