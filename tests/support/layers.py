"""The order of the package's folders. Each may import only those below it."""

from __future__ import annotations

# From the top down. control needs nothing from the others, so it lies below config, whose sections hold its policy.
LAYERS = [
    ["__init__"],
    ["__main__", "config_registry"],
    ["cli"],
    ["plugin"],
    ["controller"],
    ["gpu_check"],
    ["monitor"],
    ["config"],
    ["resume"],
    ["estimate"],
    ["replica"],
    ["host"],
    ["launch"],
    ["training"],
    ["diloco", "synchronous"],
    ["quorum"],
    ["rank"],
    ["titan"],
    ["stored"],
    ["snapshots"],
    ["data"],
    ["float8"],
    ["options"],
    ["checkpoints"],
    ["control"],
    ["upstream"],
    ["installation"],
    ["kernels", "errors", "version"],
    ["runtime"],
]
