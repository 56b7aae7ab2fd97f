"""Whether ``monarch.target_gpu`` can compute in the number formats of ``[torchtitan.converters]``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from monarch_titan.errors import ConfigError
from monarch_titan.estimate.throughput import GPUS, find_gpu
from monarch_titan.titan.model.converters import ENABLE, OPTION

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def format_error(config: MonarchTrainer.Config) -> ConfigError | None:
    """Return the error for the first converter that a trainer would refuse on the target GPU, after its wait."""
    if (target := config.monarch.target_gpu) is None:
        return None
    for name, table in config.torchtitan.converters.items():
        number_format = name.partition("_")[0]
        if table.get(ENABLE, True) and not table.get("emulate") and number_format not in find_gpu(target).formats:
            able = ", ".join(each for each, gpu in GPUS.items() if number_format in gpu.formats)
            rule = f'be false with monarch.target_gpu "{target}", because TorchTitan has {number_format} only on {able}'
            return ConfigError.must(f"{OPTION}.{name}.{ENABLE}", rule, True)
    return None
