"""The order of the package's folders. Each may import only those below it."""

from __future__ import annotations

# From the top down. control needs nothing from the others, so it lies below config, whose sections hold its policy.
LAYERS = [
    ["__init__"],
    ["__main__", "config_registry"],
    ["cli"],
    ["commands"],
    ["api"],
    ["run"],
    ["prepare"],
    ["start_check", "size_changes"],
    ["sizes"],
    ["finished"],
    ["gpu_check"],
    ["monitor"],
    ["config"],
    ["resume"],
    ["estimate"],
    ["actors"],
    ["host"],
    ["launch"],
    ["training"],
    ["titan"],
    ["stored"],
    ["snapshots"],
    ["data"],
    ["float8"],
    ["options"],
    ["checkpoints"],
    ["control"],
    ["runtime"],
    ["upstream", "versions", "kernels", "errors", "version", "stock", "titan_flags", "titan_releases", "plugin"],
    ["secret_values", "frozen_sources"],
    ["late_sources"],
]
