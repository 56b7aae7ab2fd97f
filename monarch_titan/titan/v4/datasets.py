"""TorchTitan 0.4's text datasets by name. Its loader takes an object where a file has ``dataset = "c4"``."""

from __future__ import annotations

from dataclasses import is_dataclass, replace
from typing import Any

from torchtitan.components.data import ConcatThenSplitPackingConfig, GrainDataLoader
from torchtitan.components.data.text_datasets import DATASETS

TEST_FILE = "/data.json"
"""The file of ``c4_test`` in the folder ``dataset_path``."""


def packed(name: str, path: str | None = None) -> Any:
    """Return the configuration of a dataset, read from ``path`` if that is given."""
    dataset = DATASETS[name]
    if path:
        file = path if path.endswith((".json", ".jsonl")) else path + TEST_FILE
        change = {"load_dataset_kwargs": {"data_files": file}} if name == "c4_test" else {"path": path}
        assert is_dataclass(dataset.source) and not isinstance(dataset.source, type)
        dataset = replace(dataset, source=replace(dataset.source, **change))
    return ConcatThenSplitPackingConfig(dataset=dataset)


def name_and_path(loader: Any) -> tuple[str, str | None]:
    """Return a loader's ``dataset`` and ``dataset_path``. The name is empty for a dataset that was made in Python."""
    dataset = getattr(loader, "dataset", "")
    if isinstance(dataset, str):
        return dataset, getattr(loader, "dataset_path", None)
    source = getattr(getattr(dataset, "dataset", None), "source", None)
    if type(dataset) is ConcatThenSplitPackingConfig and source is not None:
        file = str(getattr(source, "load_dataset_kwargs", {}).get("data_files", ""))
        processor = getattr(dataset.dataset, "processor", None)
        for path in (None, getattr(source, "path", None), file.removesuffix(TEST_FILE)):
            for name, known in DATASETS.items():
                alike = type(known.source) is type(source) and known.processor == processor
                if alike and packed(name, path).dataset.source == source:
                    return name, path
    return "", None


def in_stored_order(name: str, *, repeat: bool = True) -> Any:
    """Return the configuration of a loader that does not shuffle, like TorchTitan 0.3's."""
    return GrainDataLoader.Config(dataset=packed(name), shuffle=False, repeat=repeat)
