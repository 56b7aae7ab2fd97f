"""The converters of TorchTitan 0.3 that ``[torchtitan.converters]`` selects; see ``titan/model/converters.py``."""

from __future__ import annotations

from typing import Any

from monarch_titan.options.given import SourcedValue
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.model.converters import AUTO_FILTER, OPTION, check_tables, enabled_tables
from monarch_titan.titan.v3 import compat

CONVERTERS = {
    "float8_linear": "Float8LinearConverter",
    "float8_grouped_experts": "Float8GroupedExpertsConverter",
    "mxfp8_linear": "MXFP8LinearConverter",
    "mxfp8_grouped_experts": "MXFP8GroupedExpertsConverter",
    "nvfp4_linear": "NVFP4LinearConverter",
}
"""The tables' names and TorchTitan's classes, in the order in which they are applied."""


def check_converters(given: SourcedValue) -> None:
    """Raise ConfigError for an unknown converter or an invalid option of one."""
    check_tables(given, CONVERTERS, lambda name: _defaults(name, False))


def compiles_model(config: TrainerConfig) -> bool:
    return config.compile.enable and "model" in config.compile.components


def enabled_converters(config: TrainerConfig) -> list[Any]:
    """Return TorchTitan's configurations of the enabled converters."""
    tables = config.torchtitan.converters
    compiled = compiles_model(config)
    return list(enabled_tables(tables, CONVERTERS, lambda name: _defaults(name, compiled)).values())


def _defaults(name: str, model_compile_enabled: bool) -> Any:
    from torchtitan.components import quantization

    return getattr(quantization, CONVERTERS[name]).Config(model_compile_enabled=model_compile_enabled)


def unmatched_filter_notes(config: TrainerConfig) -> list[str]:
    """Return a note for each entry of ``filter_fqns`` that matches no layer.

    Layer names differ between versions of TorchTitan, so an old filter can let a layer be converted by accident.
    """
    from torchtitan.models.common.linear import Linear

    layers = [fqn for fqn, *_ in config.model_spec.model.traverse(Linear.Config)]
    return [
        f"{OPTION}.{name}.filter_fqns: {pattern!r} matches no layer of this model"
        for name, table in config.torchtitan.converters.items()
        for pattern in table.get("filter_fqns", [])
        if pattern != AUTO_FILTER and not any(pattern in fqn for fqn in layers)
    ]


def convert_model(config: TrainerConfig) -> None:
    """Convert the layers of ``config.model_spec`` in place, in the process that builds the model.

    Raises ImportError without torchao and ValueError on a device that cannot compute in the format.
    """
    from torchtitan.models.utils import validate_converter_order

    validate_converter_order(converters := enabled_converters(config))
    for converter in converters:
        config.model_spec.model = converter.build().convert(config.model_spec.model)
    compat.unwrap_float8_experts(config.model_spec.model)  # also those that a configuration function has converted
