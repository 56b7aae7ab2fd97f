"""The flags of TorchTitan's command line, which it does not pass on to a plugin."""

from __future__ import annotations

import itertools
import re
import sys

LEADING = re.compile(
    r"(monarch|fault_tolerance|parallelism|training)\.[\w.]+=-?\d[\d.]*"
    r"|(monarch\.scheduler|fault_tolerance\.semi_sync_method)=\w+"
)


def flag(name: str) -> str:
    """Return the last value of ``--name`` among this process's arguments, or ""."""
    return _values().get(f"--{name}", "")


def _values() -> dict[str, str]:
    words = [part for word in sys.argv[1:] for part in (word.split("=", 1) if word.startswith("--") else [word])]
    return dict(itertools.pairwise(words))


def leading_overrides() -> list[str]:
    """Return as ``key=value`` the flags that other defaults follow. TorchTitan applies its flags only after loading."""
    pairs = (
        f"{name.removeprefix('--').replace('-', '_')}={value}"
        for name, value in _values().items()
        if name.startswith("--")
    )
    return [pair for pair in pairs if LEADING.fullmatch(pair)]


def options() -> set[str]:
    """Return the options that TorchTitan's flags set in this process. Only 0.3 has such flags."""
    words = (word.partition("=")[0] for word in sys.argv[1:]) if flag("module") else ()
    return {word.removeprefix("--").replace("-", "_").replace(".no_", ".") for word in words}


def names_configuration(attribute: str) -> bool:
    """Return whether TorchTitan asks this package for an attribute because it is the value of ``--config``."""
    ours = flag("module").partition(".")[0] == "monarch_titan"
    return attribute.endswith(".toml") or (ours and attribute == flag("config"))
