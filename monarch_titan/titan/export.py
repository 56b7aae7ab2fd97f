"""A model out of a checkpoint and into a folder that ``from_pretrained`` takes.

A run that ends and ``monarch-titan export`` write it by the same code. It reads the checkpoint's files, whatever the
number of ranks that wrote them, a tensor at a time, or a layer where TorchTitan's adapter makes one tensor of several.
The weights go to safetensors of about 2 GB, and only one of these files is in memory.
"""

from __future__ import annotations

import functools
import re
import shutil
import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from traceback import StackSummary
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata
from torchtitan.config import TORCH_DTYPE_MAP

from monarch_titan import titan, upstream
from monarch_titan.control.checkpoints import PARTIAL
from monarch_titan.errors import ConfigError, one_line
from monarch_titan.titan.hugging_face import complete, find_experts, for_transformers, write_json

FILE_BYTES = 2 * 10**9

INDEX = "model.safetensors.index.json"


@dataclass(frozen=True, kw_only=True, slots=True)
class Export:
    """One model on its way out of a checkpoint.

    It is put together in a folder inside its own, so that half of a model is never taken for a whole one. All methods
    raise OSError where the disk is full or a file cannot be read.
    """

    checkpoint: Path
    """Folder of a step."""
    folder: Path
    """Where the model goes. An earlier export there is replaced."""
    model: Any
    """TorchTitan's configuration of it."""
    adapter: Any
    """TorchTitan's, which knows how ``transformers`` names and shapes the weights."""
    tokenizer: Any
    assets: str
    """``hf_assets_path``."""
    dtype: str
    """One of ``checkpoint.export_dtype``."""

    @classmethod
    def of(cls, config: Any, checkpoint: Path, folder: Path, *, tokenizer: Any = None, dtype: str = "") -> Export:
        """Describe the export of a checkpoint.

        Args:
            config: the configuration of a built trainer or of a ``MetaModel``, in which the model is complete.
            tokenizer, dtype: by default as the configuration names them.
        """
        spec, assets = config.model_spec, config.hf_assets_path
        adapter = spec.state_dict_adapter(spec.model, assets)
        find_experts(adapter)
        return cls(
            checkpoint=checkpoint,
            folder=folder,
            model=spec.model,
            adapter=adapter,
            tokenizer=config.tokenizer.build(tokenizer_path=assets) if tokenizer is None else tokenizer,
            assets=assets,
            dtype=dtype or config.checkpoint.export_dtype,
        )

    @property
    def partial(self) -> Path:
        """The folder where it is put together."""
        return self.folder / PARTIAL

    def begin(self) -> None:
        """Make an empty folder for the parts."""
        shutil.rmtree(self.partial, ignore_errors=True)
        self.partial.mkdir(parents=True)

    def write(self, rank: int = 0, ranks: int = 1, shown: Callable[[list[int]], Iterable[int]] = iter) -> None:
        """Write this rank's share of the files with weights.

        Args:
            shown: is given the files' numbers, and gives one after the other as they are to be written.
        """
        reader = _Reader(self.checkpoint)
        stored = _weights(reader.read_metadata())
        files = _divide(stored, self._convert)
        names = [f"model-{number:05}-of-{len(files):05}.safetensors" for number in range(1, len(files) + 1)]
        for number in shown(list(range(rank, len(files), ranks))):
            tensors: dict[str, torch.Tensor] = {}
            for unit in files[number]:
                tensors |= self._convert(_read(reader, {name: stored[name] for name in unit.stored}))
            try:
                save_file(tensors, self.partial / names[number], {"format": "pt"})
            except SafetensorError as error:
                raise OSError(one_line(error)) from error
        if rank == 0:
            write_json(self.partial / INDEX, _index(dict(zip(names, files, strict=True))))

    def finish(self) -> bool:
        """Add the model's configuration and its tokenizer, and put everything in its place.

        False where there is no configuration, because ``transformers`` has no such model.
        """
        known = complete(self.partial, self.model, self.tokenizer, self.assets, self.dtype)
        for former in self.folder.glob("*.safetensors*"):
            former.unlink()
        for weights in self.partial.glob("*.safetensors"):
            shutil.copymode(self.partial / INDEX, weights)  # safetensors keeps them to the user
        for path in list(self.partial.iterdir()):
            path.replace(self.folder / path.name)
        self.partial.rmdir()
        return known

    def on_all_ranks(self) -> None:
        """Export with all ranks of a replica. Raises CheckpointException on all where one cannot read or write."""
        rank, ranks = dist.get_rank(), dist.get_world_size()
        _together(self.begin if rank == 0 else None)
        _together(functools.partial(self.write, rank, ranks))
        _together(self.finish if rank == 0 else None)

    def _convert(self, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        dtype = TORCH_DTYPE_MAP[self.dtype]
        cast = {name: tensor.to(dtype) if tensor.is_floating_point() else tensor for name, tensor in tensors.items()}
        return {name: tensor.contiguous() for name, tensor in for_transformers(self.adapter).to_hf(cast).items()}


def _together(work: Callable[[], object] | None) -> None:
    """Return when all ranks have done their work. Raises CheckpointException on all where one has met an OSError."""
    failure = None
    try:
        if work is not None:
            work()
    except OSError as error:
        failure = error
    failures: list[OSError | None] = [None] * dist.get_world_size()
    dist.all_gather_object(failures, failure)
    found: dict[int, tuple[BaseException, StackSummary]] = {
        rank: (error, StackSummary()) for rank, error in enumerate(failures) if error is not None
    }
    if found:
        raise CheckpointException("export", found)


class _Reader(dcp.FileSystemReader):
    """Reads once what a checkpoint holds: with many ranks that takes longer than to read a tensor."""

    _known: Metadata | None = None

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        if self._known is None:
            self._known = super().read_metadata(*args, **kwargs)
        return self._known


def _weights(checkpoint: Metadata) -> dict[str, TensorStorageMetadata]:
    """Those of the model, which TorchTitan saves at the top; everything else is in a table of its own."""
    assert checkpoint.planner_data is not None
    return {
        name: stored
        for name, stored in checkpoint.state_dict_metadata.items()
        if len(checkpoint.planner_data[name]) == 1 and isinstance(stored, TensorStorageMetadata)
    }


def _empty(stored: Mapping[str, TensorStorageMetadata], device: str) -> dict[str, torch.Tensor]:
    return {
        name: torch.empty(tensor.size, dtype=tensor.properties.dtype, device=device) for name, tensor in stored.items()
    }


def _read(reader: _Reader, stored: Mapping[str, TensorStorageMetadata]) -> dict[str, torch.Tensor]:
    tensors = _empty(stored, "cpu")
    try:
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # that a single process loads them
            dcp.load(tensors, storage_reader=reader, no_dist=True)
    except CheckpointException as failure:
        raise OSError(one_line(upstream.root_of(failure))) from failure
    return tensors


# How the weights are divided among files: on the meta device, where they have shapes and no memory --------------------

Convert = Callable[[dict[str, torch.Tensor]], dict[str, torch.Tensor]]


@dataclass(frozen=True, kw_only=True, slots=True)
class _Unit:
    """Weights that are converted together."""

    stored: list[str]
    sizes: dict[str, int]
    """Name in ``transformers`` -> bytes."""


def _divide(stored: Mapping[str, TensorStorageMetadata], convert: Convert) -> list[list[_Unit]]:
    """The units of each file, the same on all ranks."""
    files: list[list[_Unit]] = [[]]
    room = FILE_BYTES
    for tensors in _units(_empty(stored, "meta"), convert):
        unit = _Unit(stored=list(tensors), sizes={name: tensor.nbytes for name, tensor in convert(tensors).items()})
        if not unit.sizes:
            continue  # transformers has no place for it
        room -= (size := sum(unit.sizes.values()))
        if room < 0 and files[-1]:
            files.append([])
            room = FILE_BYTES - size
        files[-1].append(unit)
    return files


def _index(files: Mapping[str, list[_Unit]]) -> dict[str, Any]:
    """Which file has which weight."""
    sizes = {name: size for units in files.values() for unit in units for name, size in unit.sizes.items()}
    places = {name: file for file, units in files.items() for unit in units for name in unit.sizes}
    return {"metadata": {"total_size": sum(sizes.values())}, "weight_map": places}


def _units(tensors: dict[str, torch.Tensor], convert: Convert) -> list[dict[str, torch.Tensor]]:
    """The smallest parts that give the same one by one as together: tensors, else layers, else everything."""
    layers: dict[str, dict[str, torch.Tensor]] = {}
    for name, tensor in tensors.items():
        layer = re.match(r"\D*\d+", name)  # "layers.0", "vision_encoder.layers.0"
        layers.setdefault(layer[0] if layer else name, {})[name] = tensor
    if not _are_separate(layers.values(), tensors, convert):
        return [tensors]
    units = []
    for layer in layers.values():
        single = [{name: tensor} for name, tensor in layer.items()]
        units += single if _are_separate(single, layer, convert) else [layer]
    return units


def _are_separate(parts: Iterable[dict[str, torch.Tensor]], whole: dict[str, torch.Tensor], convert: Convert) -> bool:
    try:
        converted = [item for part in parts for item in convert(part).items()]
    except LookupError:  # a tensor that one of another part is joined with
        return False
    shapes = {name: tensor.shape for name, tensor in converted}
    return shapes == {name: tensor.shape for name, tensor in convert(whole).items()} and len(shapes) == len(converted)


def require_exportable(config: Any) -> None:
    """Raise ConfigError for a model or a tokenizer that cannot be written for ``transformers``."""

    if config.model_spec.state_dict_adapter is None:
        name = f"{config.model_spec.name} {config.model_spec.flavor}"
        raise ConfigError(f"the model must be one that TorchTitan has a Hugging Face adapter for, got {name}.")
    titan.check_tokenizer(config)
