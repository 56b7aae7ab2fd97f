"""A state as named parts: the pickled structure of each, and the tensors that they refer to."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Hashable, Mapping
from typing import Any, NamedTuple, TypeAlias

import torch

Parts: TypeAlias = dict[str, Any]

VERSION = "version"
"""Key of a value in a part. While it stays the same, so do the part's tensors, and they are not written again."""


class PickledPart(NamedTuple):
    pickled: bytes
    tensors: list[int]
    """Indices of the tensors that it refers to."""


def is_plain(value: object) -> bool:
    """Return whether a value is a tensor whose elements are simply the bytes of its memory, unlike a subclass's."""
    return type(value) is torch.Tensor and value.layout == torch.strided and not value.is_quantized


def identity(tensor: torch.Tensor) -> Hashable:
    """Return a key that is equal for all views of the same elements.

    The key of a tensor that is not plain is its ``id``, so the caller must keep such a tensor alive.
    """
    if not is_plain(tensor):
        return id(tensor)  # the data of a wrapper has the address 0
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's elements as flat uint8, without copying if it is contiguous."""
    return tensor.contiguous().view(-1).view(torch.uint8)


class Snapshot:
    """A state whose structure is pickled at once. Its tensors must not change until they are written.

    Args:
        equal: ``identity`` of a tensor -> another tensor with the same bytes. They are stored once.
    """

    def __init__(self, parts: Parts, equal: Mapping[Hashable, torch.Tensor] | None = None) -> None:
        self.tensors: list[torch.Tensor] = []
        self.versions: dict[int, Hashable] = {}
        """Index of a tensor -> a key that is the same in all snapshots in which it has the same bytes."""
        self.equal = equal or {}
        self._indices = dict[Hashable, int]()
        self.structure = pickle.dumps({name: self._pickle(name, part) for name, part in parts.items()})

    def index(self, tensor: torch.Tensor) -> int | None:
        """Return the index of a tensor, or None if the state does not have it."""
        return self._indices.get(identity(self.equal.get(identity(tensor), tensor)))

    def _pickle(self, name: str, part: Any) -> PickledPart:
        file = io.BytesIO()
        indices = []

        def add(tensor: torch.Tensor) -> int:
            tensor = self.equal.get(identity(tensor), tensor)
            indices.append(index := self._indices.setdefault(identity(tensor), len(self.tensors)))
            if index == len(self.tensors):
                self.tensors.append(tensor.detach())
            return index

        _Pickler(file, add).dump(part)
        if isinstance(part, dict) and VERSION in part:
            self.versions |= {index: (name, part[VERSION], place) for place, index in enumerate(indices)}
        return PickledPart(file.getvalue(), indices)


def load_parts(parts: Mapping[str, PickledPart], memory_of: Callable[[int], torch.Tensor]) -> Parts:
    """Unpickle parts. Their tensors are views of the uint8 memory that ``memory_of`` returns for each index."""
    return {name: _Unpickler(io.BytesIO(part.pickled), memory_of).load() for name, part in parts.items()}


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, add: Callable[[torch.Tensor], int]) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._add = add

    def persistent_id(self, value: Any) -> str | None:
        if not is_plain(value):
            return None
        return " ".join(map(str, (value.dtype, self._add(value) if value.nbytes else -1, *value.shape)))


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, memory_of: Callable[[int], torch.Tensor]) -> None:
        super().__init__(file)
        self._memory_of = memory_of

    def persistent_load(self, reference: str) -> torch.Tensor:
        name, index, *sizes = reference.removeprefix("torch.").split()
        dtype = getattr(torch, name)
        shape = torch.Size(map(int, sizes))
        if not shape.numel():
            return torch.empty(shape, dtype=dtype)
        tensor = self._memory_of(int(index)).view(dtype).view(shape)
        return tensor if shape else tensor.clone()  # an optimizer keeps a learning rate instead of copying it
