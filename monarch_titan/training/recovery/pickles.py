"""Pickles whose large tensors are separate values, so that a checkpoint has them once if the ranks' are equal."""

from __future__ import annotations

import io
import pickle
from collections.abc import Mapping
from typing import Any

import torch
import xxhash

from monarch_titan.rank.tensors import local, quick_checksum
from monarch_titan.snapshots.serialization import is_plain

LARGE_BYTES = 2**16


def dumps(value: object) -> tuple[bytes, dict[str, bytes]]:
    """Return the pickle of a value, and its large tensors by name. Equal tensors give equal bytes on any device."""
    pickler = _Pickler(file := io.BytesIO())
    pickler.dump(value)
    tensors = {}
    for tensor, name in pickler.names.items():
        torch.save(tensor.to("cpu", copy=True), saved := io.BytesIO())
        tensors[name] = saved.getvalue()
    return file.getvalue(), tensors


def loads(pickled: bytes, tensors: Mapping[str, bytes]) -> Any:
    """Return the value that ``dumps`` or ``pickle.dumps`` has saved."""
    return _Unpickler(pickled, tensors).load()


def hash_of_tensors(value: object) -> int:
    """Return a hash of the tensors in a value, or 0. A single number, or one repeated throughout, does not count."""
    finder = _TensorFinder(io.BytesIO())
    finder.dump(value)
    shards = (each.float() for each in finder.shards if is_plain(each) and not (each.is_meta or each.is_complex()))
    found = [(each.shape, quick_checksum([each])) for each in shards if each.numel() and each.min() != each.max()]
    return xxhash.xxh3_64_intdigest(repr(found).encode()) if found else 0


class _TensorFinder(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.shards: list[torch.Tensor] = []

    def persistent_id(self, obj: Any) -> int | None:
        if not isinstance(obj, torch.Tensor):
            return None
        self.shards.append(local(obj.detach()))
        return len(self.shards)


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.names: dict[torch.Tensor, str] = {}

    def persistent_id(self, obj: Any) -> tuple[str, str] | None:
        if type(obj) is not torch.Tensor or obj.layout != torch.strided or obj.is_meta or obj.nbytes < LARGE_BYTES:
            return None
        return None if obj.requires_grad else (self.names.setdefault(obj, str(len(self.names))), obj.device.type)


class _Unpickler(pickle.Unpickler):
    def __init__(self, pickled: bytes, tensors: Mapping[str, bytes]) -> None:
        super().__init__(io.BytesIO(pickled))
        self._saved = tensors
        self._loaded: dict[str, torch.Tensor] = {}

    def persistent_load(self, pid: Any) -> torch.Tensor:
        name, device = pid
        if name not in self._loaded:
            self._loaded[name] = torch.load(io.BytesIO(self._saved[name])).to(device)
        return self._loaded[name]
