"""The options and weight formats of checkpoints in TorchTitan 0.3."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint import HuggingFaceStorageReader
from torchtitan.components.optimizer import LRSchedulersContainer

from monarch_titan.titan.checkpoint_reader import Reader
from monarch_titan.titan.hf.hugging_face import find_experts
from monarch_titan.titan.hf.safetensors_folder import for_loading


class CheckpointFormat:
    """A view of a configuration for the checks and the export of checkpoints. Every version has the same members."""

    Schedule = LRSchedulersContainer.Config
    """The options of TorchTitan's own learning-rate schedule."""
    OPTIMIZER_PARTS = ("optimizer",)
    """The parts to exclude from loading in order to reset the optimizer."""

    def __init__(self, config: Any) -> None:
        self._config = config

    @staticmethod
    def name(option: str) -> str:
        """Return this version's name of an option of 0.3, for messages."""
        return option

    @staticmethod
    def reader(folder: Path | str, model_parts: Iterable[torch.nn.Module]) -> Reader:
        """Return a reader that presents a checkpoint in this version's names and shapes."""
        return Reader(folder)

    @property
    def options(self) -> Any:
        """The checkpointer's configuration."""
        return self._config.checkpoint

    @property
    def model(self) -> Any:
        """The model's configuration."""
        return self._config.model_spec.model

    @property
    def has_adapter(self) -> bool:
        return self._config.model_spec.state_dict_adapter is not None

    def adapter(self, model: Any = None) -> Any:
        """Return the adapter that gives the weights of our model, or of ``model``, the form of ``transformers``."""
        adapter = self._config.model_spec.state_dict_adapter(model or self.model, self._config.hf_assets_path)
        find_experts(adapter)
        return adapter

    def published_reader(self, folder: str) -> HuggingFaceStorageReader:
        """Return a reader for initial weights in safetensors."""
        return for_loading(self.adapter()).get_hf_storage_reader(folder, self.options.initial_load_in_hf_quantized)

    def published(self, weights: dict[str, Any]) -> dict[str, Any]:
        """Return the tensors that initial weights in safetensors must have."""
        return for_loading(self.adapter()).to_hf(weights)

    def to_record(self) -> object:
        """Return the options in the layout of 0.3, which checkpoints of every version record."""
        return self._config

    def extra_records(self) -> dict[str, Any]:
        """Return the values that only this version records."""
        return {}

    def check_changes(self, previous: Mapping[str, Any]) -> None:
        """Raise ConfigError if this version's own rules forbid loading a checkpoint with these options."""

    def change_notes(self, previous: Mapping[str, Any]) -> list[str]:
        """Return this version's own notes about loading a checkpoint with these options."""
        return []
