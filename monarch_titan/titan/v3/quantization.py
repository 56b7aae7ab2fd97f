"""``[torchtitan.converters.NAME]``: TorchTitan's low-precision versions of a model's layers.

TorchTitan converts a model inside its configuration function, which then needs torchao and a GPU. This module checks
the tables when the file is read, and converts the model only in the trainers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import SourcedValue, give
from monarch_titan.options.overlay import apply

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

CONVERTERS = {
    "float8_linear": "Float8LinearConverter",
    "float8_grouped_experts": "Float8GroupedExpertsConverter",
    "mxfp8_linear": "MXFP8LinearConverter",
    "mxfp8_grouped_experts": "MXFP8GroupedExpertsConverter",
    "nvfp4_linear": "NVFP4LinearConverter",
}
"""The tables' names and TorchTitan's classes, in the order in which they are applied."""

ENABLE = "enable"
"""The only key that this package adds to a converter's table. False disables the converter but keeps its settings."""

OPTION = "torchtitan.converters"


def check_converters(given: SourcedValue, classes: Mapping[str, Any] | None = None) -> None:
    """Raise ConfigError for an unknown converter or an invalid option of one.

    Args:
        classes: the configuration classes by the class names in ``CONVERTERS``, by default TorchTitan's.
    """
    for name, table in given.value.items():
        if name not in CONVERTERS:
            raise ConfigError(f"{table.where}: {OPTION}.{name} must be one of {', '.join(CONVERTERS)}.")
        _converter_config(name, table, model_compile_enabled=False, classes=classes)


def compiles_model(config: MonarchTrainer.Config) -> bool:
    return config.compile.enable and "model" in config.compile.components


def enabled_converters(config: MonarchTrainer.Config) -> list[Any]:
    """Return TorchTitan's configurations of the enabled converters."""
    tables = config.torchtitan.converters
    return [
        _converter_config(name, give(tables[name], "configuration"), model_compile_enabled=compiles_model(config))
        for name in CONVERTERS
        if name in tables and tables[name].get(ENABLE, True)
    ]


def _converter_config(
    name: str, table: SourcedValue, model_compile_enabled: bool, classes: Mapping[str, Any] | None = None
) -> Any:
    path = f"{OPTION}.{name}"
    if not isinstance(table.value, dict):
        raise ConfigError(f"{table.where}: {path} must be a table, got {table.plain()!r}.")
    given = dict(table.value)
    if (enable := given.pop(ENABLE, None)) is not None and not isinstance(enable.value, bool):
        raise ConfigError(f"{enable.where}: {path}.{ENABLE} must be true or false, got {enable.plain()!r}.")
    if derived := given.get("model_compile_enabled"):
        raise ConfigError(f"{derived.where}: {path}.model_compile_enabled is derived from compile.enable.")
    if classes is None:
        from torchtitan.components import quantization

        kind = getattr(quantization, CONVERTERS[name]).Config
    else:
        kind = classes[CONVERTERS[name]]
    config = kind(model_compile_enabled=model_compile_enabled)
    return apply(config, SourcedValue(value=given, source=table.source, line=table.line), path)


def unmatched_filter_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note for each entry of ``filter_fqns`` that matches no layer.

    Layer names differ between versions of TorchTitan, so an old filter can let a layer be converted by accident.
    """
    from torchtitan.models.common.linear import Linear

    layers = [fqn for fqn, *_ in config.model_spec.model.traverse(Linear.Config)]
    return [
        f"{OPTION}.{name}.filter_fqns: {part!r} matches no layer of this model"
        for name, table in config.torchtitan.converters.items()
        for part in table.get("filter_fqns", [])
        if part != "auto_filter_small_kn" and not any(part in fqn for fqn in layers)
    ]


def convert_model(config: MonarchTrainer.Config) -> None:
    """Convert the layers of ``config.model_spec`` in place, in the process that builds the model.

    Raises ImportError without torchao and ValueError on a device that cannot compute in the format.
    """
    from torchtitan.models.utils import validate_converter_order

    if not (converters := enabled_converters(config)):
        return
    validate_converter_order(converters)
    for converter in converters:
        config.model_spec.model = converter.build().convert(config.model_spec.model)
