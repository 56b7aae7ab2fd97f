"""The configuration that ``[torchtitan]`` names: a configuration function, or a model with TorchTitan's defaults."""

from __future__ import annotations

import dataclasses
import importlib
import inspect
import pkgutil
from collections.abc import Callable, Iterable
from types import ModuleType
from typing import Any

from monarch_titan.errors import ConfigError, did_you_mean
from monarch_titan.options.sections import Base, FaultTolerance, Float8Comm
from monarch_titan.titan.v3 import compat

BYTE_TOKENIZER = "byte_tokenizer"
"""The value of ``hf_assets_path`` that selects the byte tokenizer."""

LOCAL_TEXT = "local_text"
"""The dataset name that selects the loader of local text files."""

DEFAULT_SECTIONS = (
    "profiler metrics dataloader lr_scheduler training parallelism checkpoint compile comm validator debug override"
)
"""Sections that, without a configuration function, get the module's usual class with its default values."""


def base_config(base: Base) -> Any:
    """Return the configuration that ``base`` names.

    Raises ConfigError if there is no such module, function or model, or if it needs a package that is not installed.
    """
    registry = _registry(base.module)
    if not base.config:
        return _default_config(_model(base), registry)
    config = _configuration(registry, base.config)
    _require_trainer_config(config)
    model = _model(base) if base.flavor else config.model_spec
    # A copy, because a configuration function may return the same object again.
    return dataclasses.replace(config, model_spec=model, loss=_loss_for(config.loss, model))


def debug_config(module: str) -> Any:
    """Return the debug model of a module, set up to train on a CPU in seconds and to download nothing."""
    from torchtitan.components.checkpoint import CheckpointManager

    from monarch_titan.titan.byte_tokenizer import ByteTokenizer
    from monarch_titan.titan.text_loader import LocalTextDataLoader

    config = _configuration(_registry(module), f"{module}_debugmodel")
    config.dataloader = LocalTextDataLoader.Config()
    config.tokenizer, config.hf_assets_path = ByteTokenizer.Config(), BYTE_TOKENIZER
    config.training.steps = 100
    config.training.seq_len = 128
    config.training.local_batch_size = 2
    config.metrics.log_freq = 1
    config.checkpoint = CheckpointManager.Config(enable=False)
    config.validator.enable = False
    config.debug.seed = 0
    # The flight recorder's buffer costs memory in each of many processes on one host.
    config.comm.trace_buf_size = 0
    return config


def extend_config(config: Any, extend: Callable[[type, type], Any]) -> Any:
    """Convert a trainer's configuration to the ``Config`` of the class ``extend(trainer class, config class)``."""
    from torchtitan.trainer import Trainer

    _require_trainer_config(config)
    trainer = compat.owner(type(config))
    if trainer.__module__ == "torchtitan.experiments.torchft.trainer":
        return _from_torchft(config, extend(Trainer, Trainer.Config).Config)
    cls = extend(trainer, type(config)).Config
    if isinstance(config, cls):
        return config
    return cls(**{f.name: getattr(config, f.name) for f in dataclasses.fields(config)})


def _require_trainer_config(config: object) -> None:
    from torchtitan.trainer import Trainer

    if not isinstance(config, Trainer.Config):
        kind = f"{type(config).__module__}.{type(config).__qualname__}"
        raise ConfigError(f"torchtitan.config must give the Config of TorchTitan's Trainer or one derived, got {kind}.")


def _from_torchft(config: Any, cls: type) -> Any:
    """Convert a configuration of TorchTitan's TorchFT trainer to an equivalent one for ``MonarchTrainer``."""
    from torchtitan.components.checkpoint import CheckpointManager
    from torchtitan.components.optimizer import OptimizersContainer
    from torchtitan.config.override import derive

    torchft = config.fault_tolerance
    shared = {each.name for each in dataclasses.fields(FaultTolerance)} & {f.name for f in dataclasses.fields(torchft)}
    return derive(
        config,
        cls,
        optimizer=derive(config.optimizer, OptimizersContainer.Config),
        checkpoint=derive(config.checkpoint, CheckpointManager.Config),
        fault_tolerance=FaultTolerance(**{name: getattr(torchft, name) for name in shared - {"process_group"}}),
        float8_comm=Float8Comm(between_replicas=torchft.should_quantize),
    )


# Modules and functions -----------------------------------------------------------------------------------------------


def _registry(module: str) -> ModuleType:
    """Import the module with the configuration functions. TorchTitan's short names shadow installed packages."""
    if not all(part.isidentifier() for part in module.split(".")):
        raise ConfigError(f"torchtitan.module must be the name of a module, got {module!r}.")
    prefixes = ("torchtitan.models.", "torchtitan.experiments.", "")
    for candidate in [f"{prefix}{module}.config_registry" for prefix in prefixes] + [module]:
        try:
            return importlib.import_module(candidate)
        except ModuleNotFoundError as error:
            if error.name is None or not f"{candidate}.".startswith(f"{error.name}."):
                raise ConfigError(f"torchtitan.module: {module} needs {error.name}, which is not installed.") from error
        except ImportError as error:
            raise ConfigError(f"torchtitan.module: {module} cannot be imported: {error}") from error
    import torchtitan.models

    models = [member.name for member in pkgutil.iter_modules(torchtitan.models.__path__)]
    hint = _nearest(module, [*models, "monarch_titan"])
    raise ConfigError(f"torchtitan.module: there is no module {module!r} on the Python path{hint}")


def _configuration(registry: ModuleType, name: str) -> Any:
    functions = {name: member for name, member in vars(registry).items() if _makes_config(member)}
    if name not in functions:
        raise ConfigError(f"torchtitan.config: {registry.__name__} has no function {name!r}{_nearest(name, functions)}")
    try:
        return functions[name]()
    except (ImportError, ValueError) as error:
        raise ConfigError(f"torchtitan.config: {name} cannot be used here: {error}") from error


def _makes_config(member: Any) -> bool:
    """Return whether a member of a registry is a public function that can be called without arguments."""
    if not inspect.isroutine(member) or member.__name__.startswith("_"):
        return False
    parameters = inspect.signature(member).parameters.values()
    return all(p.default is not p.empty or p.kind in (p.VAR_POSITIONAL, p.VAR_KEYWORD) for p in parameters)


# Models --------------------------------------------------------------------------------------------------------------


def _model(base: Base, **arguments: Any) -> Any:
    """Return the model that the module's ``model_registry`` builds for the flavor."""
    package = _registry(base.module).__name__.removesuffix(".config_registry")
    registry = getattr(importlib.import_module(package), "model_registry", None)
    if registry is None:
        raise ConfigError(f"torchtitan.flavor: {base.module} has no model_registry, so it has no flavors.")
    accepted = inspect.signature(registry).parameters
    for name in ("attn_backend", "moe_comm_backend"):
        if value := getattr(base, name):
            if name not in accepted:
                raise ConfigError(f"torchtitan.{name}: the models of {base.module} have no such choice, got {value!r}.")
            arguments[name] = value
    try:
        return registry(base.flavor, **arguments)
    except KeyError as error:
        hint = _nearest(base.flavor, _flavors(package))
        raise ConfigError(f"torchtitan.flavor: {base.module} has no {base.flavor!r}{hint}") from error
    except (ImportError, ValueError, NotImplementedError) as error:
        raise ConfigError(f"torchtitan.flavor: {base.module} {base.flavor} cannot be made: {error}") from error


def _flavors(package: str) -> list[str]:
    """Return the flavors of a TorchTitan module: the keys of its dictionaries named ``*_configs``."""
    tables = {
        name: table for name, table in vars(importlib.import_module(package)).items() if name.endswith("_configs")
    }
    return [flavor for table in tables.values() if isinstance(table, dict) for flavor in table]


def _default_config(model: Any, registry: ModuleType) -> Any:
    """Return a configuration with the model and TorchTitan's defaults."""
    functions = [
        member for member in vars(registry).values() if _makes_config(member) and member.__module__ == registry.__name__
    ]
    sample = functions[0]()
    sections = {name: type(getattr(sample, name))() for name in DEFAULT_SECTIONS.split()}
    from torchtitan.components.optimizer import default_adamw

    return type(sample)(
        model_spec=model,
        tokenizer=type(sample.tokenizer)(),
        optimizer=default_adamw(lr=8e-4),
        loss=_loss_for(sample.loss, model),
        **sections,
    )


def _loss_for(loss: Any, model: Any) -> Any:
    """Adapt a loss configuration to the model's vocabulary size."""
    from torchtitan.components.loss import ChunkedLossWrapper
    from torchtitan.models.common.decoder import Decoder

    if isinstance(loss, ChunkedLossWrapper.Config):
        return dataclasses.replace(loss, loss_fn=_loss_for(loss.loss_fn, model))
    if hasattr(loss, "global_vocab_size") and isinstance(model.model, Decoder.Config):
        return dataclasses.replace(loss, global_vocab_size=model.model.vocab_size)
    return loss


def _nearest(name: str, names: Iterable[str]) -> str:
    return f"; {did_you_mean(name, sorted(names), cutoff=0.5)}"
