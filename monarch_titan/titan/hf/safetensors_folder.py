"""A model's weights in safetensors: the files that ``transformers`` reads, and the tensors in them.

Torch's reader takes every file that ends in ``.safetensors``, and for each name the last one in the folder's order.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from monarch_titan.titan.hf.hub import INDEX
from monarch_titan.titan.hf.hugging_face import read_json

SINGLE = "model.safetensors"


# Endings of the names of the two matrices of a LoRA adapter.
DOWN = ".lora_a.weight"
UP = ".lora_b.weight"


SAMPLED_TENSORS = 1024
"""The largest number of tensors that ``digest`` reads."""
SAMPLES = 8
"""The number of samples from each of these tensors."""
SAMPLED_BYTES = 256
"""The size of one sample."""


@dataclass(frozen=True, kw_only=True, slots=True)
class StoredTensor:
    """A tensor in a file."""

    name: str
    dtype: str
    """In the words of safetensors, such as ``BF16``."""
    path: Path
    start: int
    size: int
    sharded: bool
    """Whether it is one rank's shard, as torch writes them."""

    def parts(self, size: int = 2**24) -> Iterator[bytes]:
        with self.path.open("rb") as file:
            file.seek(self.start)
            for done in range(0, self.size, size):
                yield file.read(min(size, self.size - done))


def indexed_names(folder: Path) -> list[str]:
    """Return the files that a folder's index names, or the one in ``config.json``; none without either."""
    named = read_json(folder / "config.json").get("transformers_weights") or INDEX
    if named.endswith(".safetensors"):
        return [named]
    index = folder / named
    return sorted({*json.loads(index.read_bytes())["weight_map"].values()}) if index.is_file() else []


def weight_files(folder: Path) -> list[Path]:
    """Return the files of the index, or else ``model.safetensors``, or else all, as torch writes them."""
    names = indexed_names(folder) or ([SINGLE] if (folder / SINGLE).is_file() else [])
    return [folder / name for name in names] or sorted(folder.glob("*.safetensors"))


def stored_tensors(folder: Path) -> Iterator[StoredTensor]:
    """Yield the tensors of ``weight_files``. Only the headers are read."""
    for path in weight_files(folder):
        with path.open("rb") as file:
            length = int.from_bytes(file.read(8), "little")
            header = json.loads(file.read(min(length, path.stat().st_size)))
        sharded = "DCP_SHARDING_INFO" in (header.pop("__metadata__", None) or {})
        for name, entry in header.items():
            start, end = entry["data_offsets"]
            place = {"path": path, "start": 8 + length + start, "size": end - start}
            yield StoredTensor(name=name, dtype=entry["dtype"], sharded=sharded, **place)


def digest(folder: Path) -> str | None:
    """Return a checksum of samples of the weights, however they are split into files; None if they cannot be read."""
    result = hashlib.sha256()
    try:
        tensors = sorted(stored_tensors(folder), key=lambda each: hashlib.sha256(each.name.encode()).digest())
        for tensor in tensors[:SAMPLED_TENSORS]:
            result.update(tensor.name.encode())
            with tensor.path.open("rb", buffering=0) as file:
                for place in range(SAMPLES):
                    offset = place * tensor.size // SAMPLES
                    result.update(
                        os.pread(file.fileno(), min(SAMPLED_BYTES, tensor.size - offset), tensor.start + offset)
                    )
    except (OSError, ValueError, KeyError):
        return None
    return result.hexdigest()[:16] if tensors else None


def for_loading(adapter: Any) -> Any:
    """Make one of TorchTitan's state dict adapters read only ``weight_files``, and look for no LoRA adapters there."""
    if adapter is not None:
        adapter.get_hf_storage_reader = functools.partial(_reader, adapter.get_hf_storage_reader)
        adapter.to_hf = functools.partial(_without_lora, adapter.to_hf)
    return adapter


def _without_lora(to_hf: Callable[..., Any], state: dict[str, Any], **options: Any) -> Any:
    return to_hf({name: each for name, each in state.items() if not name.endswith((DOWN, UP))}, **options)


def _reader(make: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    reader = make(*arguments, **options)
    if os.path.isdir(reader.path):  # not a URL
        reader.fs.ls = lambda folder: [str(path) for path in weight_files(Path(folder))]
    return reader
