"""The options and weight formats of checkpoints in TorchTitan 0.3."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.distributed.checkpoint import HuggingFaceStorageReader
from torchtitan.components.optimizer import LRSchedulersContainer

from monarch_titan.titan.hf.hugging_face import find_experts
from monarch_titan.titan.hf.safetensors_folder import for_loading


class CheckpointFormat:
    """A view of a configuration for the checks and the export of checkpoints. ``installed.py`` has its contract."""

    Schedule = LRSchedulersContainer.Config
    OPTIMIZER_PARTS = ("optimizer",)

    def __init__(self, config: Any) -> None:
        self._config = config

    @property
    def optimizing(self) -> list[Any]:
        return [self._config.optimizer, self._config.lr_scheduler]

    @property
    def model(self) -> Any:
        return self._config.model_spec.model

    @property
    def has_adapter(self) -> bool:
        return self._config.model_spec.state_dict_adapter is not None

    def adapter(self, model: Any = None) -> Any:
        adapter = self._config.model_spec.state_dict_adapter(model or self.model, self._config.hf_assets_path)
        find_experts(adapter)
        return adapter

    def published_reader(self, folder: str) -> HuggingFaceStorageReader:
        return for_loading(self.adapter()).get_hf_storage_reader(
            folder, self._config.checkpoint.initial_load_in_hf_quantized
        )

    def published(self, weights: dict[str, Any]) -> dict[str, Any]:
        return for_loading(self.adapter()).to_hf(weights)

    def to_record(self) -> object:
        return self._config

    def extra_records(self) -> dict[str, Any]:
        return {}

    def check_changes(self, previous: Mapping[str, Any]) -> None:
        """Accept all changes: 0.3 has no rules besides the shared ones."""

    def change_notes(self, previous: Mapping[str, Any]) -> list[str]:
        return []
