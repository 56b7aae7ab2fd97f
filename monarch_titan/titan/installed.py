"""The contract of ``v3`` and ``v4``: a protocol for each of their modules, and a function that picks the installed one.

A caller writes ``installed.rules().check_training(config)``. The type checker holds both versions to the protocol.
Each module is imported on first use, because TorchTitan takes seconds to load.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Generator, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from monarch_titan.errors import ConfigError, one_line
from monarch_titan.installation import versions
from monarch_titan.installation.titan_releases import RELEASES, newest_for
from monarch_titan.titan import moved_names

if TYPE_CHECKING:
    import torch

    from monarch_titan.options.given import OptionStatus, SourcedValue
    from monarch_titan.options.sections import Base
    from monarch_titan.titan.contract import RouterConfigs, TitanOptions, TrainerConfig
    from monarch_titan.titan.model.model_parts import BaseMetaModel, RankModel


def version() -> str:
    """Return the folder for the installed TorchTitan: ``v3`` or ``v4``."""
    return moved_names.release().adapter


def release() -> str:
    """Return the name of the release whose option names ``convert`` writes."""
    return f"TorchTitan {moved_names.release().version}"


def description() -> str:
    """Return the imported TorchTitan's name, with its version or its folder."""
    clone = versions.torchtitan_clone()
    return f"TorchTitan from {clone}" if clone else f"TorchTitan {versions.running('torchtitan')}"


def release_notes() -> list[str]:
    """Return a note unless the imported TorchTitan is a tested release."""
    return versions.torchtitan_notes()


def mfu_notes() -> list[str]:
    """Return a note if TorchTitan's log counts the operations of a token otherwise than ``plan`` does."""
    note = (
        f"{moved_names.release().name} logs a lower MFU at this speed: it counts only the keys that a token attends to."
    )
    return [note] if moved_names.since(5) else []


def weights_layout() -> int:
    """Return a number that is equal for the releases which load each other's checkpoints."""
    return moved_names.release().weights


@contextlib.contextmanager
def explaining_forks() -> Generator[None]:
    """Replace any error by a ConfigError that says so, if this package cannot work with the imported TorchTitan."""
    try:
        yield
    except Exception:
        if "torchtitan" in sys.modules and (folder := versions.torchtitan_fork()):
            _require_adapter(folder)
        raise


def _require_adapter(fork: Path) -> None:
    try:
        trainer()
        options()
        rules()
    except ConfigError:
        raise
    except Exception as error:
        rule = f"must be release {' or '.join(each.version for each in RELEASES)}, or a fork of one"
        problem = f"here its import fails with {one_line(error)}"
        # A clone would hide whatever pip installs.
        remedy = "" if versions.torchtitan_clone() else f"; {newest_for(versions.running('torch')).pip_line}"
        raise ConfigError(f"the TorchTitan in {fork} {rule}; {problem}{remedy}") from error


def titan_options(config: Any) -> TitanOptions:
    """Return a view of TorchTitan's options in a ``MonarchTrainer.Config``."""
    if version() == "v3":
        from monarch_titan.titan.v3.titan_options import titan_options
    else:
        from monarch_titan.titan.v4.titan_options import titan_options
    return titan_options(config)


def meta_model(config: TrainerConfig) -> BaseMetaModel:
    """Return the model of a configuration, without memory for its weights."""
    if version() == "v3":
        from monarch_titan.titan.v3.meta_model import MetaModel
    else:
        from monarch_titan.titan.v4.meta_model import MetaModel
    return MetaModel(config)


def model_to_train(config: TrainerConfig) -> Any:
    """Return the configuration of the model to train, with its routers and LoRA adapters. ``config`` is unchanged."""
    if version() == "v3":
        from monarch_titan.titan.v3.model_to_train import model_to_train
    else:
        from monarch_titan.titan.v4.model_to_train import model_to_train
    return model_to_train(config)


class BaseConfigs(Protocol):
    """The configurations on which a user's options are laid."""

    def base_config(self, base: Base) -> TrainerConfig:
        """Return the configuration that ``base`` names."""

    def debug_config(self, module: str) -> TrainerConfig:
        """Return the debug model of a module, set up to train on a CPU in seconds and to download nothing."""

    def extend_config(self, config: Any, extend: Callable[[type, type], Any]) -> Any:
        """Convert a trainer's configuration to the ``Config`` of the class ``extend(trainer class, config class)``."""


def base_configs() -> BaseConfigs:
    if version() == "v3":
        from monarch_titan.titan.v3 import base_config
    else:
        from monarch_titan.titan.v4 import base_config
    return base_config


class OptionOverlay(Protocol):
    """A user's options."""

    def apply_options(self, config: Any, given: SourcedValue, /) -> Any:
        """Return the configuration with the user's options. Raises ConfigError for a wrong key, type or value."""

    def renamed_rows(self, base: Any, given: SourcedValue, rows: list[OptionStatus]) -> list[OptionStatus]:
        """Return the status of each key under this version's names."""

    def extra_keys(self, config: Any) -> dict[str, Any]:
        """Return the keys, by section, that select the configuration's classes in a file but are not fields."""

    def complete_components(
        self, config: Any, *, checkpoints: bool = False, tokenizer: bool = False, without_graphs: bool = False
    ) -> None:
        """Switch in place to the classes that options set in Python select, such as ``dataset = "local_text"``.

        Args:
            checkpoints: also turn checkpoints on.
            tokenizer: also replace the byte tokenizer, if ``hf_assets_path`` names another.
            without_graphs: also turn CUDA graphs off, which are TorchTitan's default.
        """

    def match_components(self, base: Any, config: Any) -> None:
        """Give ``base`` the classes that a file written from ``config`` would select."""

    @property
    def native_paths(self) -> Callable[..., frozenset[str]]:
        """Maps a module and a flavor, by default Llama's debug model, to the dotted paths of all its options."""


def options() -> OptionOverlay:
    if version() == "v3":
        from monarch_titan.titan.v3 import options
    else:
        from monarch_titan.titan.v4 import options
    return options


class OptionRules(Protocol):
    """Checks of a configuration, before any process starts."""

    def check_training(self, config: TrainerConfig) -> None:
        """Raise ConfigError for an option of training, schedule, checkpoints or optimizer that is out of range."""

    def check_tokenizer(self, config: TrainerConfig) -> None:
        """Raise ConfigError if the tokenizer is missing or has more tokens than the model's vocabulary."""

    def check_float8_comm(self, config: TrainerConfig, paths: Iterable[str]) -> None:
        """Raise ConfigError if TorchTitan's options or the model rule out one of these options of ``[float8_comm]``."""

    def check_converters_here(self, config: TrainerConfig) -> None:
        """Raise ConfigError if this host cannot run the converters. TorchTitan checks this only in the trainers."""

    def notes(self, config: TrainerConfig) -> list[str]:
        """Return a line for each option of TorchTitan's that is valid and may not have the expected effect."""


def rules() -> OptionRules:
    if version() == "v3":
        from monarch_titan.titan.v3 import rules
    else:
        from monarch_titan.titan.v4 import rules
    return rules


class ParallelismRules(Protocol):
    """Checks of the degrees of parallelism."""

    def check_parallelism(self, config: TrainerConfig) -> None:
        """Raise ConfigError for invalid parallelism. The world size is the number of ranks of one replica."""

    def check_without_accelerator(self, config: TrainerConfig) -> None:
        """Raise ConfigError for parallelism that does not work on a CPU."""


def parallelism() -> ParallelismRules:
    if version() == "v3":
        from monarch_titan.titan.v3 import parallelism
    else:
        from monarch_titan.titan.v4 import parallelism
    return parallelism


class ModelSize(Protocol):
    """The memory of a rank."""

    def activation_bytes(self, config: TrainerConfig, rank_model: RankModel) -> tuple[int, int]:
        """Return a rank's peak activation bytes: of its micro-batches in flight, and of one recomputed block."""

    def logit_bytes(self, config: TrainerConfig, rank_model: RankModel) -> int:
        """Return the bytes that the loss of a micro-batch needs."""

    def optimizer_bytes(self, config: TrainerConfig, parameters: list[tuple[str, torch.Tensor]]) -> int:
        """Return the bytes of a rank's optimizer state."""

    def optimizer_sizes(self, config: TrainerConfig, parameters: list[tuple[str, torch.Tensor]]) -> list[int]:
        """Return the bytes of each tensor of a rank's optimizer state."""

    def saving_bytes(self, rank_model: RankModel) -> int:
        """Return the bytes that a checkpoint gathers on each GPU for a moment."""


def model_size() -> ModelSize:
    if version() == "v3":
        from monarch_titan.titan.v3 import model_size
    else:
        from monarch_titan.titan.v4 import model_size
    return model_size


class PrivateApis(Protocol):
    """Code that needs TorchTitan's private APIs. Importing the module does not load TorchTitan."""

    def start_logging(self, config: TrainerConfig | None = None) -> None:
        """Start TorchTitan's log on stdout and, with a configuration, its structured log in ``dump_folder``."""


def compat() -> PrivateApis:
    if version() == "v3":
        from monarch_titan.titan.v3 import compat
    else:
        from monarch_titan.titan.v4 import compat
    return compat


class CpuSupport(Protocol):
    """Training without a GPU."""

    def adapt_to_device(self, config: TrainerConfig) -> None:
        """Adapt a configuration in place to the device and the torch version. A second call changes nothing."""


def cpu() -> CpuSupport:
    if version() == "v3":
        from monarch_titan.titan.v3 import cpu
    else:
        from monarch_titan.titan.v4 import cpu
    return cpu


class MuonConfig(Protocol):
    """The configuration of the optimizers."""

    def optimizer_groups(self, config: TrainerConfig) -> list[Any]:
        """Return the configured optimizers, each with a ``pattern``."""


def muon_config() -> MuonConfig:
    if version() == "v3":
        from monarch_titan.titan.v3 import muon_config
    else:
        from monarch_titan.titan.v4 import muon_config
    return muon_config


def routers() -> RouterConfigs:
    if version() == "v3":
        from monarch_titan.titan.v3 import routers
    else:
        from monarch_titan.titan.v4 import routers
    return routers


class TrainerFunctions(Protocol):
    """The functions beside the trainer. ``titan.base_adapter.BaseAdapter`` is the contract of its adapter."""

    def prepare(self, config: TrainerConfig) -> None:
        """Adapt a configuration in place to this device, to FP8 communication and to low-precision layers."""

    def canonical_fqn(self, name: str, /) -> str:
        """Return a parameter's name without the segments that wrappers add."""

    def init_optim_state(self, optimizer: torch.optim.Optimizer, /) -> None:
        """Allocate the state of an optimizer that has taken no step."""


def trainer() -> TrainerFunctions:
    if version() == "v3":
        from monarch_titan.titan.v3 import trainer
    else:
        from monarch_titan.titan.v4 import trainer
    return trainer


class CheckpointFormat(Protocol):
    """A view of a configuration for the checks and the export of checkpoints."""

    @property
    def Schedule(self) -> Any:  # noqa: N802 (it is a class)
        """The options of TorchTitan's own learning-rate schedule."""

    @property
    def OPTIMIZER_PARTS(self) -> tuple[str, ...]:  # noqa: N802 (it is a constant)
        """The parts to exclude from loading in order to reset the optimizer."""

    @property
    def optimizing(self) -> list[Any]:
        """The configurations of the optimizers and of their schedule."""

    @property
    def model(self) -> Any:
        """The model's configuration."""

    @property
    def has_adapter(self) -> bool:
        """Whether the model has a form in ``transformers``."""

    def adapter(self, model: Any = None) -> Any:
        """Return the adapter that gives the weights of our model, or of ``model``, the form of ``transformers``."""

    def published_reader(self, folder: str) -> Any:
        """Return a reader for initial weights in safetensors."""

    def published(self, weights: dict[str, Any]) -> dict[str, Any]:
        """Return the tensors that initial weights in safetensors must have."""

    def to_record(self) -> object:
        """Return the options in the layout of 0.3, which checkpoints of every version record."""

    def extra_records(self) -> dict[str, Any]:
        """Return the values that only this version records."""

    def check_changes(self, previous: Mapping[str, Any]) -> None:
        """Raise ConfigError if this version's own rules forbid loading a checkpoint with these options."""

    def change_notes(self, previous: Mapping[str, Any]) -> list[str]:
        """Return this version's own notes about loading a checkpoint with these options."""


def checkpoint_format(config: TrainerConfig) -> CheckpointFormat:
    if version() == "v3":
        from monarch_titan.titan.v3.checkpoint_format import CheckpointFormat
    else:
        from monarch_titan.titan.v4.checkpoint_format import CheckpointFormat
    return CheckpointFormat(config)


def checkpoint_reader(folder: Path | str, model_parts: Iterable[torch.nn.Module]) -> Any:
    """Return a reader that presents a checkpoint in this version's names and shapes."""
    if version() == "v3":
        from monarch_titan.titan.saving.checkpoint_reader import CheckpointReader

        return CheckpointReader(folder)
    from monarch_titan.titan.v4.from_v3.migration import MigratingReader, changes_of

    return MigratingReader(folder, changes_of(model_parts))
