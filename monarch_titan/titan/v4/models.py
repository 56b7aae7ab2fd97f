"""Name the models of TorchTitan 0.4, and adapt their configurations to options that the model depends on."""

from __future__ import annotations

import dataclasses
import functools
import importlib
import sys
from collections.abc import Collection
from types import SimpleNamespace
from typing import Any

from torchtitan.config.configurable import Configurable
from torchtitan.config.override import derive
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.config.transform import AsyncTensorParallelTransform, ContextParallelTransform, TokenDispatcherTransform
from torchtitan.models.common.attention import attention, cp_attention, cp_mla, mla
from torchtitan.models.common.linear.async_linear import AsyncColumnParallelLinear
from torchtitan.models.common.moe import token_dispatcher
from torchtitan.models.common.moe.moe import MoE, RoundRobinTokenChoiceTopKRouter

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import is_within, require
from monarch_titan.titan import moved_names
from monarch_titan.titan.configuration import names
from monarch_titan.titan.configuration.names import ASYNC_TP, BALANCED
from monarch_titan.titan.contract import blocks_of

CONTEXT = moved_names.path(names.CONTEXT)
REGIONS = moved_names.path(names.REGIONS)

DISPATCHERS = {
    "standard": token_dispatcher.AllToAllTokenDispatcher,
    "deepep": token_dispatcher.DeepEPTokenDispatcher,
    "hybridep": token_dispatcher.HybridEPTokenDispatcher,
}
"""The class for each ``torchtitan.moe_comm_backend``."""

BUFFERED = (DISPATCHERS["deepep"], DISPATCHERS["hybridep"])
"""The dispatchers that allocate buffers for a fixed number of tokens."""


def parts(model: Any, *kinds: Any) -> list[Any]:
    """Return the configurations of all modules of these classes, nested ones included."""
    return [module for kind in kinds for _, module, *_ in model.traverse(kind.Config, recurse=True)]


def package_of(model: Any) -> str:
    """Return the package with the model's flavors. LoRA and experiments derive their classes elsewhere."""
    packages = [kind.__module__.rpartition(".")[0] for kind in type(model).__mro__]
    return next((name for name in packages if hasattr(sys.modules.get(name), "build_model_config")), packages[0])


def model_name(model: Any) -> str:
    """Return a name such as ``llama3 8B``. A model does not know its flavor, so its size is compared with each."""
    package = package_of(model)
    size = _size(model)
    name = type(model).__qualname__.removesuffix(".Config")
    if package.startswith("torchtitan.models."):
        name = package.removeprefix("torchtitan.models.")
        for flavor in getattr(importlib.import_module(package), "MODEL_FLAVORS", ()):
            if size[0] and _flavor_size(package, flavor) == size:
                return f"{name} {flavor}"
    return f"{name} (depth {size[0]}, width {size[1]})" if size[0] else name


def _size(model: Any) -> tuple[int, int, int, bool]:
    layers = blocks_of(model)
    return (
        len(layers),
        getattr(model, "dim", 0),
        getattr(model, "vocab_size", 0),
        any(isinstance(getattr(each, "feed_forward", None), MoE.Config) for each in layers),
    )


@functools.cache
def _flavor_size(package: str, flavor: str) -> tuple[int, int, int, bool] | None:
    try:
        return _size(importlib.import_module(package).build_model_config(flavor, parallelism=ParallelismConfig()))
    except (ImportError, NotImplementedError, ValueError):
        return None  # this host cannot build the flavor, so the model at hand is another one


def regions_of(model: Any) -> list[str]:
    """Return the regions of a model that are compiled."""
    return moved_names.read(SimpleNamespace(model=model), REGIONS)


def set_regions(model: Any, regions: list[str]) -> None:
    moved_names.write(SimpleNamespace(model=model), REGIONS, regions)


def compile_regions(model: Any, components: Collection[str]) -> list[str]:
    """Return the model's default regions that belong to 0.3's ``compile.components``."""
    field: Any = next(each for each in dataclasses.fields(model) if is_within(REGIONS, f"model.{each.name}"))
    defaults = regions_of(SimpleNamespace(**{field.name: field.default_factory()}))
    return [region for region in defaults if ("loss" if region == "loss" else "model") in components]


def set_context_length(model: Any, length: int) -> None:
    """Set the context length of a model and of its RoPE caches."""
    before = getattr(model, "max_context_length", length)
    for module in parts(model, Configurable) if before != length else ():
        if (own := getattr(module, "max_context_length", None)) is not None and (own == before or own < length):
            module.max_context_length = length


def use_context_parallelism(model: Any, degree: int) -> None:
    """Divide attention along the sequence, unless the configuration function did. Flex attention gathers keys."""
    if degree <= 1 or parts(model, cp_attention.CPInnerAttention):
        return
    if not blocks_of(model):  # Flux and the transformers backend divide it while they are sharded
        return
    varlen = bool(parts(model, attention.VarlenInnerAttention))
    replacements: dict[type[attention.InnerAttention], type[attention.InnerAttention]] = {
        attention.FlexInnerAttention: cp_attention.AllGatherKVFlexInnerAttention,
        attention.SlidingWindowFlexInnerAttention: cp_attention.AllGatherKVSlidingWindowFlexInnerAttention,
        attention.VarlenInnerAttention: cp_attention.UlyssesVarlenInnerAttention,
        mla.MLAAttention: cp_mla.UlyssesMLAAttention if varlen else cp_mla.AllGatherKVMLAFlexAttention,
    }
    if moved_names.since(5):  # before, the window was an option of VarlenInnerAttention
        windowed = moved_names.imported("models.common.attention.attention.SlidingWindowVarlenInnerAttention")
        divided = moved_names.imported("models.common.attention.cp_attention.UlyssesSlidingWindowVarlenInnerAttention")
        replacements[windowed] = divided
    try:
        ContextParallelTransform(inner_attention_map=replacements).transform(model)
    except ValueError as error:
        raise ConfigError(
            f"parallelism.context_parallel_degree must be 1 for {model_name(model)}, unless the configuration "
            f"function prepares its attention, got {degree}: {error}",
            option="parallelism.context_parallel_degree",
        ) from error


def may_have_stages(kind: Any) -> bool:
    """Return whether a model's class admits a pipeline. Since TorchTitan 0.5, its configuration refuses one instead."""
    return moved_names.since(5) or kind.supports_pipeline_parallel


def tokens_per_rank(config: Any) -> int:
    """Return the tokens of a micro-batch that one rank sends to experts."""
    ranks = config.parallelism.context_parallel_degree * config.parallelism.tensor_parallel_degree
    return config.training.num_tokens_per_microbatch_per_dp_rank // max(1, ranks)


def dispatcher(backend: str) -> Any:
    """Return the class that ``torchtitan.moe_comm_backend`` names. Raises ConfigError."""
    rule = f"be one of {', '.join(DISPATCHERS)} on {moved_names.release().name}"
    require(backend in DISPATCHERS, "torchtitan.moe_comm_backend", rule, backend)
    return DISPATCHERS[backend]


def use_dispatcher(model: Any, backend: str, tokens: int) -> None:
    """Switch to the dispatcher that ``torchtitan.moe_comm_backend`` names, for ``tokens`` per rank."""
    option = "torchtitan.moe_comm_backend"
    present = parts(model, token_dispatcher.LocalTokenDispatcher)
    kind = dispatcher(backend)
    require(bool(present) or backend == "standard", option, "be empty for a model without experts", backend)
    if kind in BUFFERED and not parts(model, kind):
        TokenDispatcherTransform(dispatcher=kind, num_max_tokens_per_rank=tokens).transform(model)
    elif kind not in BUFFERED and parts(model, *BUFFERED):
        TokenDispatcherTransform(dispatcher=kind).transform(model)


def has_async_tp(model: Any) -> bool:
    return any(model.traverse(AsyncColumnParallelLinear.Config))


def use_async_tp(config: Any, *, enable: bool) -> None:
    if enable == has_async_tp(config.model):
        return
    require(enable, ASYNC_TP, "be true with a configuration function that switches it on", enable)
    rule = "be false without parallelism.enable_sequence_parallel"
    require(config.parallelism.enable_sequence_parallel, ASYNC_TP, rule, enable)
    AsyncTensorParallelTransform(enable_sequence_parallel=True, disable_inplace_wgrad_accum=True).transform(
        config.model
    )


def is_balanced(model: Any) -> bool:
    return any(model.traverse(RoundRobinTokenChoiceTopKRouter.Config))


def use_balanced_routing(config: Any, *, enable: bool) -> None:
    if enable == is_balanced(config.model):
        return
    require(enable, BALANCED, "be true with a configuration function that switches it on", enable)
    for layer in parts(config.model, MoE):
        layer.router = derive(layer.router, RoundRobinTokenChoiceTopKRouter.Config)
