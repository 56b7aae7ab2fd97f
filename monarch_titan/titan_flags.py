"""The flags ``--module`` and ``--config`` of TorchTitan's command line, which it does not pass on to a plugin."""

from __future__ import annotations

import itertools
import sys


def flag(name: str) -> str:
    """Return the last value of ``--name`` among this process's arguments, or ""."""
    words = [part for word in sys.argv[1:] for part in (word.split("=", 1) if word.startswith("--") else [word])]
    return dict(itertools.pairwise(words)).get(f"--{name}", "")


def names_configuration(attribute: str) -> bool:
    """Return whether TorchTitan asks this package for an attribute because it is the value of ``--config``."""
    ours = flag("module").partition(".")[0] == "monarch_titan"
    return attribute.endswith(".toml") or (ours and attribute == flag("config"))
