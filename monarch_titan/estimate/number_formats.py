"""Whether ``monarch.target_gpu`` can compute in the number formats of ``[torchtitan.converters]``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from monarch_titan.errors import ConfigError
from monarch_titan.estimate.throughput import GPUS, find_gpu
from monarch_titan.titan.model.converters import ENABLE, OPTION

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def format_error(config: MonarchTrainer.Config) -> ConfigError | None:
    """Return the error for the converters that a trainer would refuse on the target GPU, after its wait."""
    if (target := config.monarch.target_gpu) is None:
        return None
    refused = [
        name
        for name, table in config.torchtitan.converters.items()
        if table.get(ENABLE, True) and not table.get("emulate") and _format_of(name) not in find_gpu(target).formats
    ]
    if not refused:
        return None
    able = [name for name, gpu in GPUS.items() if {*map(_format_of, refused)} <= {*gpu.formats}]
    tables = " and ".join(f"{OPTION}.{name}" for name in refused)
    rule = f"be a GPU on which TorchTitan runs {tables} ({', '.join(able)})"
    advice = f"name the GPU that you have, or set {ENABLE} = false there."
    return ConfigError.must("monarch.target_gpu", rule, f'"{target}"', cause=advice)


def _format_of(converter: str) -> str:
    return converter.partition("_")[0]
