"""The converters that ``[torchtitan.converters]`` selects on TorchTitan 0.4; see ``titan/model/converters.py``.

MXFP8 and NVFP4 are TorchTitan's. The two FP8 converters are this package's, and take the options of TorchTitan 0.3's.
Layers can be selected by their names in either version.
"""

from __future__ import annotations

import functools
import importlib.util
import logging
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from torchtitan.config.override import derive
from torchtitan.models.base.module import Module
from torchtitan.models.common.linear import GroupedLinear, Linear
from torchtitan.models.common.linear.hi_mid_lo_linear import HiMidLoLinear
from torchtitan.models.common.moe import RoutedExperts
from torchtitan.models.common.moe.token_dispatcher import AllToAllTokenDispatcher, HybridEPTokenDispatcher
from torchtitan.quantization.utils import get_quantized_linear, swap_token_dispatcher
from torchtitan.tools.utils import has_cuda_capability, has_rocm_capability

from monarch_titan import upstream
from monarch_titan.errors import ConfigError
from monarch_titan.options.given import SourcedValue, require
from monarch_titan.titan import moved_names
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.model.converters import AUTO_FILTER, OPTION, check_tables, enabled_tables
from monarch_titan.titan.v4 import compat, models
from monarch_titan.titan.v4.from_v3.migration import names_in_0_3

logger = logging.getLogger(__name__)

Converter = moved_names.imported("config.transform.QuantizationConverter")

ALIGNMENT = 16
"""FP8 kernels need matrices whose sizes are multiples of this."""


class Float8LinearConverter(Converter):
    """Converter of linear layers to FP8. On TorchTitan 0.4, it also works in ``build_model_config(converters=...)``."""

    @dataclass(kw_only=True, slots=True)
    class Config(Converter.Config):
        recipe_name: Literal["rowwise", "rowwise_with_gw_hp"] = "rowwise"
        """The scaling recipe of torchao. The second computes the gradients of weights without FP8."""
        filter_fqns: list[str] = field(default_factory=list)
        """Parts of the names of layers that are not converted."""
        emulate: bool = False
        """Round to FP8 with one scale per tensor and multiply in float32, on any device."""

        def layers(self, model: Any) -> list[tuple[str, Any, Any, Any]]:
            """Return the aligned layers that no name in ``filter_fqns`` excludes, as ``traverse`` yields them."""
            return [
                (fqn, layer, parent, key)
                for fqn, layer, parent, key in model.traverse(Linear.Config)
                if _aligned(layer) and not any(pattern in fqn for pattern in self.filter_fqns)
            ]

    def __init__(self, config: Config) -> None:
        _require_support("float8_linear", (8, 9), config.emulate)
        self.config = config

    def convert(self, model_config: Any) -> Any:
        """Convert a model's configuration in place. Layers with float32 outputs, such as routers, are left."""
        from monarch_titan.titan.v4.float8.float8_layers import REGION, Float8Linear

        config = self.config
        count = 0
        for fqn, layer, parent, key in config.layers(model_config):
            small = AUTO_FILTER in config.filter_fqns and not compat.gains_from_float8(layer)
            if small or isinstance(layer, HiMidLoLinear.Config | Float8Linear.Config):
                continue
            _require_plain(fqn, layer, "float8_linear.filter_fqns")
            kind = get_quantized_linear(Float8Linear, compat.owner(type(layer))).Config
            new = derive(layer, kind, recipe_name=config.recipe_name, emulate=config.emulate, inplace_wgrad_accum=False)
            if isinstance(parent, list):
                parent[key] = new
            else:
                setattr(parent, key, new)
            count += 1
        if count and _compiles(model_config) and not config.emulate:
            models.set_regions(model_config, [*models.regions_of(model_config), REGION])
        logger.info(
            "%d linear layers compute in FP8 (%s).", count, "emulated" if config.emulate else config.recipe_name
        )
        return model_config


class Float8GroupedExpertsConverter(Converter):
    """Converter of routed experts to FP8 with rowwise scales."""

    @dataclass(kw_only=True, slots=True)
    class Config(Converter.Config):
        emulate: bool = False
        """Round to FP8 as the kernels do and multiply in float32, on any device."""

    def __init__(self, config: Config) -> None:
        _require_support("float8_grouped_experts", (9, 0), config.emulate)
        if not config.emulate:
            upstream.float8_grouped_mm()  # raises ImportError if torchao is too old
        self.config = config

    def convert(self, model_config: Any) -> Any:
        """Convert a model's configuration in place, and make its dispatchers pad the tokens of each expert."""
        from monarch_titan.titan.v4.float8.float8_layers import float8_experts

        emulate = self.config.emulate
        layers = [each for _, each, *_ in model_config.traverse(RoutedExperts.Config) if not _is_float8(each.w2)]
        for experts in layers:
            experts.w13, experts.w2 = (
                derive(layer, float8_experts(compat.owner(type(layer))).Config, emulate=emulate)
                for layer in (experts.w13, experts.w2)
            )
            if not emulate:  # padding needs a GPU, and its rows of zeros change no result
                swap_token_dispatcher(experts, ALIGNMENT)
        logger.info("The experts of %d layers compute in FP8 (%s).", len(layers), "emulated" if emulate else "rowwise")
        return model_config


def _require_support(name: str, capability: tuple[int, int], emulate: bool) -> None:
    if importlib.util.find_spec("torchao") is None:
        raise ImportError(f"{name} needs torchao, which is not installed: pip install torchao")
    if not (emulate or has_cuda_capability(*capability) or has_rocm_capability(9, 4)):
        nvidia = f"SM{capability[0]}{capability[1]}"
        raise ValueError(f"{name} needs NVIDIA {nvidia} or later, AMD gfx942 (MI300) or later, or emulate = true.")


def _aligned(layer: Any) -> bool:
    return layer.in_features % ALIGNMENT == 0 and layer.out_features % ALIGNMENT == 0


def _is_float8(layer: Any) -> bool:
    """Return whether a layer's configuration is one of ``float8_layers``, which cannot be imported without torchao."""
    return hasattr(layer, "emulate")


def _compiles(model: Any) -> bool:
    return any(region != "loss" for region in models.regions_of(model))


# The tables -----------------------------------------------------------------------------------------------------------

CONVERTERS: dict[str, Any] = {
    "float8_linear": Float8LinearConverter,
    "float8_grouped_experts": Float8GroupedExpertsConverter,
    "mxfp8_linear": moved_names.imported("config.transform.MXFP8LinearConverter"),
    "mxfp8_grouped_experts": moved_names.imported("config.transform.MXFP8GroupedLinearConverter"),
    "nvfp4_linear": moved_names.imported("config.transform.NVFP4LinearConverter"),
    "nvfp4_grouped_experts": moved_names.imported("config.transform.NVFP4GroupedLinearConverter"),
}
"""The tables' names and classes, in the order in which they are applied."""

SELECTORS = {"float8_linear": "filter_fqns", "mxfp8_linear": "fqns", "nvfp4_linear": "fqns"}
"""The option with which each converter of linear layers selects them by name."""


def _defaults(name: str) -> Any:
    kind = CONVERTERS[name]
    return kind() if _is_transform(kind) else kind.Config()


def _is_transform(converter: Any) -> bool:
    """Return whether a converter is a transform of TorchTitan 0.5, which is its own configuration."""
    return hasattr(converter, "transform")


def check_host(converter: Any) -> None:
    """Raise the error with which a converter refuses this host. A transform looks at it only when it is applied."""
    if _is_transform(converter):
        type(converter)().transform(Module.Config())  # the user's selectors would match nothing in this model
    else:
        converter.build()


def check_converters(given: SourcedValue) -> None:
    """Raise ConfigError for an unknown converter or an invalid option of one."""
    check_tables(given, CONVERTERS, _defaults)


def compiles_model(config: TrainerConfig) -> bool:
    """Return whether any part of the model other than the loss is compiled."""
    return _compiles(config.model)


def enabled_converters(config: TrainerConfig) -> list[Any]:
    """Return the configurations of the enabled converters, with the layer names of TorchTitan 0.4."""
    return list(_enabled(config).values())


def convert_model(config: TrainerConfig) -> None:
    """Convert the layers of ``config.model`` in place, in the process that builds the model.

    Raises ImportError without torchao and ValueError on a device that cannot compute in the format.
    """
    for converter in enabled_converters(config):
        convert = converter.transform if _is_transform(converter) else converter.build().convert
        config.model = convert(config.model)


def _enabled(config: TrainerConfig) -> dict[str, Any]:
    converters = enabled_tables(config.torchtitan.converters, CONVERTERS, _defaults)
    for name, option in SELECTORS.items():
        if name in converters:
            fqns = [
                fqn for pattern in getattr(converters[name], option) for fqn in _named(config, pattern) or [pattern]
            ]
            converters[name] = replace(converters[name], **{option: fqns})
    return converters


def _named(config: TrainerConfig, pattern: str) -> list[str]:
    """Return the linear layers whose names contain ``pattern``.

    The versions disagree on some patterns: ``feed_forward`` includes shared experts only in 0.4. The names of 0.3 have
    precedence, except in the recipes of 0.4.
    """
    layers = [fqn for fqn, *_ in config.model.traverse(Linear.Config)]
    new = [fqn for fqn in layers if pattern in fqn]
    old = [fqn for fqn in layers if any(pattern in name for name in _old_names(fqn))]
    return (new or old) if config.torchtitan.module.startswith("torchtitan_recipes") else (old or new)


@functools.cache
def _old_names(fqn: str) -> list[str]:
    return [name.removesuffix(".weight") for name in names_in_0_3(f"{fqn}.weight")]


# Checks and notes -----------------------------------------------------------------------------------------------------


def check_convertible(config: TrainerConfig) -> None:
    """Raise ConfigError if a converter does not fit the model. This needs neither torchao nor a GPU."""
    for name, converter in _enabled(config).items():
        if name.startswith("float8"):
            checked = config.debug.spmd_typechecking
            rule = f"be false with {OPTION}.{name}, which has no SPMD types"
            require(not checked, "debug.spmd_typechecking", rule, checked)
        if name == "float8_linear":
            for fqn, layer, *_ in converter.layers(config.model):
                if not (isinstance(layer, HiMidLoLinear.Config) or _is_float8(layer)):
                    _require_plain(fqn, layer, f"{name}.filter_fqns")
        elif name in SELECTORS:
            for fqn, layer, *_ in config.model.traverse(Linear.Config):
                if not converter.fqns or any(pattern in fqn for pattern in converter.fqns):
                    _require_plain(fqn, layer, f"{name}.fqns")
        else:
            _check_experts(config.model, f"{OPTION}.{name}.enable")


def _require_plain(fqn: str, layer: Any, option: str) -> None:
    if not compat.is_quantizable(layer):
        kind = compat.owner(type(layer)).__name__
        cause = " (asynchronous tensor parallelism)" if kind.startswith("Async") else ""
        raise ConfigError(
            f"{OPTION}.{option} must exclude {fqn}: {moved_names.release().name} cannot quantize {kind}{cause}.",
            option=f"{OPTION}.{option}",
        )


def _check_experts(model: Any, option: str) -> None:
    for fqn, layer, experts, _ in model.traverse(GroupedLinear.Config):
        sizes = f"{layer.in_features} x {layer.out_features}"
        require(_aligned(layer), option, f"be false: {fqn} is {sizes}, not in multiples of {ALIGNMENT}", True)
        dispatcher = getattr(experts, "token_dispatcher", experts)
        pads = isinstance(dispatcher, AllToAllTokenDispatcher.Config | HybridEPTokenDispatcher.Config)
        kind = compat.owner(type(dispatcher)).__name__
        require(pads, option, f"be false with {kind}, which cannot pad the tokens of an expert", True)


def unmatched_filter_notes(config: TrainerConfig) -> list[str]:
    """Return a note for each layer name that selects no layer or half of one, and for layers that FP8 skips."""
    notes = [
        f"{OPTION}.{name}.{option}: {pattern!r} {remark}"
        for name, option in SELECTORS.items()
        for pattern in config.torchtitan.converters.get(name, {}).get(option, [])
        if pattern != AUTO_FILTER
        for remark in _remarks(config, pattern, config.torchtitan.converters[name][option])
    ]
    converter = _enabled(config).get("float8_linear")
    layers = converter.layers(config.model) if converter else []
    if left := [fqn for fqn, layer, *_ in layers if isinstance(layer, HiMidLoLinear.Config)]:
        notes.append(f"{OPTION}.float8_linear: layers with float32 outputs are not converted, such as {left[0]}")
    return notes


def _remarks(config: TrainerConfig, pattern: str, patterns: list[str]) -> Iterator[str]:
    if not (layers := _named(config, pattern)):
        yield "matches no layer of this model"
    for fqn in layers:
        if len({any(each in name for each in patterns) for name in _old_names(fqn)}) > 1:
            yield f"applies to both w1 and w3, which are one layer in {moved_names.release().name}, such as {fqn}"
            return
