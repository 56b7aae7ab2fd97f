"""The interface over which this host's ranks exchange tensors with other replicas.

The choice can change when hosts join, so the host agent keeps it in a local file, which ranks read before each use.
"""

from __future__ import annotations

import os
from pathlib import Path

from monarch_titan.runtime.file_io import write_atomically

CHOICE_FILE = "MONARCH_TITAN_DATA_INTERFACE"
"""Environment variable with the path of the file. It is not set in a local run."""

GLOO_INTERFACE = "GLOO_SOCKET_IFNAME"


def write_choice(path: Path, address: str, gloo_interface: str) -> None:
    """Publish the choice to this host's ranks."""
    write_atomically(path, f"{address} {gloo_interface}")


def _read_choice() -> tuple[str, str]:
    try:
        address, _, gloo_interface = Path(os.environ[CHOICE_FILE]).read_text(encoding="utf-8").partition(" ")
    except (KeyError, FileNotFoundError):
        return "", ""
    return address, gloo_interface


def data_address(default: str) -> str:
    """Return this host's current address on the data network, or ``default`` if it has no host agent."""
    return _read_choice()[0] or default


def select_gloo_interface() -> None:
    """Make the next Gloo groups of this process use the data network."""
    if (interface := _read_choice()[1]) and interface != os.environ.get(GLOO_INTERFACE):
        os.environ[GLOO_INTERFACE] = interface
