"""The options and weight formats of checkpoints in TorchTitan 0.4."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from torch.distributed.checkpoint import HuggingFaceStorageReader
from torchtitan.components.checkpointer import DATALOADER, EMA, LR_SCHEDULER, OPTIMIZER
from torchtitan.components.data import GrainDataLoader
from torchtitan.components.optim import LRSchedulersContainer

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import lookup
from monarch_titan.titan import moved_names
from monarch_titan.titan.hf.safetensors_folder import for_loading
from monarch_titan.titan.saving.checkpoint_reader import VERSION, has_installed_layout, kept_config, written_by
from monarch_titan.titan.text import tokenizer
from monarch_titan.titan.v4 import compat
from monarch_titan.titan.v4.from_v3 import positions
from monarch_titan.titan.v4.from_v3.migration import new_in_0_4
from monarch_titan.titan.v4.titan_options import titan_options


class CheckpointFormat:
    """A view of a configuration for the checks and the export of checkpoints. ``installed.py`` has its contract."""

    Schedule = LRSchedulersContainer.Config
    OPTIMIZER_PARTS = (OPTIMIZER, LR_SCHEDULER)  # TorchTitan refuses the first without the second

    def __init__(self, config: Any) -> None:
        self._config = config
        self.model = config.model

    @property
    def _checkpointer(self) -> Any:
        return titan_options(self._config).checkpoint_options

    @property
    def optimizing(self) -> list[Any]:
        optim = self._config.optim
        return [optim, optim.optimizer, *optim.optimizer.optimizers, optim.lr_scheduler]

    @property
    def has_adapter(self) -> bool:
        return compat.owner(type(self.model)).state_dict_adapter_cls is not None

    def adapter(self, model: Any = None) -> Any:
        return compat.owner(type(self.model)).state_dict_adapter_cls(model or self.model, self._config.hf_assets_path)

    def published_reader(self, folder: str) -> HuggingFaceStorageReader:
        return for_loading(self.adapter()).get_hf_storage_reader(
            folder, self._checkpointer.initial_load_in_hf_quantized
        )

    def published(self, weights: dict[str, Any]) -> dict[str, Any]:
        quantized = self._checkpointer.initial_load_in_hf_quantized
        try:
            return for_loading(self.adapter()).to_hf(weights, to_quantized_layout=quantized)
        except ValueError as error:
            if not quantized:
                raise
            raise ConfigError.must(
                "checkpoint.initial_load_in_hf_quantized", "be false", "true", cause=error
            ) from error

    def to_record(self) -> object:
        config = self._config
        data = titan_options(self._config).data
        workers = getattr(config.dataloader, "num_workers", None)
        return {name: getattr(config, name) for name in ("torchtitan", "training", "fault_tolerance", "debug")} | {
            "optimizer": {"param_groups": [_param_group(each) for each in config.optim.optimizer.optimizers]},
            "lr_scheduler": config.optim.lr_scheduler,
            "dataloader": {"dataset": data.name or None, "dataset_path": data.path, "num_workers": workers},
            "checkpoint": config.checkpointer,
        }

    def extra_records(self) -> dict[str, Any]:
        return {VERSION: moved_names.release().minor, EMA: self._config.optim.ema is not None}

    @property
    def _loads_into_grain(self) -> bool:
        is_grain = isinstance(self._config.dataloader, GrainDataLoader.Config)
        return is_grain and DATALOADER not in self._checkpointer.exclude_from_loading

    def check_changes(self, previous: Mapping[str, Any]) -> None:
        excluded = self._checkpointer.exclude_from_loading
        if written_by(previous) == 3 and self._loads_into_grain:
            positions.require_position(previous, self._config.dataloader)
        if self._config.optim.ema is not None and not previous.get(EMA) and EMA not in excluded:
            raise ConfigError(
                "optim.ema must be unset, as when the checkpoint was written: to start the average from the "
                "checkpoint's weights, add 'ema' to checkpoint.exclude_from_loading.",
                option="optim.ema",
            )

    def change_notes(self, previous: Mapping[str, Any]) -> list[str]:
        return [*self._tokenizer_notes(previous), *self._move_notes(previous)]

    def _tokenizer_notes(self, previous: Mapping[str, Any]) -> list[str]:
        is_titans = tokenizer.is_stock(self._config) and lookup(previous, "torchtitan.tokenization") == "torchtitan"
        if not is_titans or (written_by(previous) >= 5) == moved_names.since(5):
            return []
        return [
            f"with {tokenizer.TORCHTITAN}, a text that begins with the BOS token gets a second one only before "
            "TorchTitan 0.5, so the tokens of such texts change"
        ]

    def _move_notes(self, previous: Mapping[str, Any]) -> list[str]:
        then = written_by(previous)
        now = moved_names.release().name
        if then >= moved_names.release().minor:
            return []
        if has_installed_layout(previous):
            return [f"the run moves from TorchTitan 0.{then} to {now}; docs/upgrading.md says how to go back"]
        notes = [
            f"the checkpoint is migrated from TorchTitan 0.3 to {now}. The older checkpoints and {kept_config(3)} "
            "stay until you delete them, regardless of checkpoint.keep_latest_k"
        ]
        if self._loads_into_grain:
            notes.append(positions.NOTE)
        if self._config.fault_tolerance.num_fragments > 1:
            notes.append(
                f"a weight at the border of two fragments may change its fragment, because {now} fuses w1 and w3: its "
                "state is kept, but the losses differ slightly from those of TorchTitan 0.3"
            )
        if feature := new_in_0_4(self.model):
            remedy = "" if self._config.torchtitan.model else ". To keep the model, name it in [torchtitan] as before"
            notes.append(f"the model has {feature}, unlike those of TorchTitan 0.3, so the loss may jump{remedy}")
        return notes


def _param_group(optimizer: Any) -> dict[str, Any]:
    """Describe an optimizer's configuration as an entry of 0.3's ``optimizer.param_groups``."""
    arguments = {field.name: getattr(optimizer, field.name) for field in dataclasses.fields(optimizer)}
    name = compat.owner(type(optimizer)).__name__
    return {"pattern": arguments.pop("pattern"), "optimizer_name": name, "optimizer_kwargs": arguments}
