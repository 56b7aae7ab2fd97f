"""A state in transportable form: its pickled structure, and the raw memory of its tensors."""

from __future__ import annotations

import bisect
import io
import itertools
import pickle
from collections.abc import Iterable, Iterator
from typing import Any

import torch

from monarch_titan.training.tensors import local

PIECE_BYTES = 2**20
"""Size of one read or write, small enough to hash while it is in the CPU cache. Each gets the full timeout."""


class TensorBytes:
    """A readable and writable view of CPU tensors as one sequence of bytes."""

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self._parts = [tensor.reshape(-1).view(torch.uint8).numpy().data for tensor in tensors]
        self._starts = list(itertools.accumulate(map(len, self._parts), initial=0))

    def __len__(self) -> int:
        return self._starts[-1]

    def pieces(self, start: int, stop: int) -> Iterator[memoryview]:
        """Yield views of the bytes from ``start`` to ``stop``, of at most ``PIECE_BYTES`` each."""
        index = bisect.bisect_right(self._starts, start) - 1
        while start < stop:
            begin = self._starts[index]
            piece = self._parts[index][start - begin : min(stop, start + PIECE_BYTES) - begin]
            if piece:
                yield piece
                start += len(piece)
            else:
                index += 1


class _Pickler(pickle.Pickler):
    """Pickles a state without the contents of its tensors, and collects the tensors."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.tensors: list[torch.Tensor] = []
        self._indices: dict[int, int] = {}

    def persistent_id(self, value: Any) -> tuple[int, torch.dtype, torch.Size] | None:
        if type(value) is not torch.Tensor or value.layout != torch.strided or value.is_quantized:
            return None
        index = self._indices.setdefault(id(value), len(self.tensors))
        if index == len(self.tensors):
            self.tensors.append(value.detach())
        return index, value.dtype, value.shape


class _Unpickler(pickle.Unpickler):
    """Unpickles a state with uninitialised tensors, and collects the tensors."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.tensors: list[torch.Tensor] = []

    def persistent_load(self, reference: tuple[int, torch.dtype, torch.Size]) -> torch.Tensor:
        index, dtype, shape = reference
        if index == len(self.tensors):
            self.tensors.append(torch.empty(shape, dtype=dtype))
        return self.tensors[index]


def allocate(structure: bytes) -> tuple[Any, TensorBytes]:
    """Return the state of a pickled structure with uninitialised CPU tensors, and the memory of these tensors."""
    unpickler = _Unpickler(io.BytesIO(structure))
    return unpickler.load(), TensorBytes(unpickler.tensors)


class StateBytes:
    """A copy of a state in CPU memory. Its tensors can be copied in stages, each before training changes it."""

    def __init__(self, state: object) -> None:
        file = io.BytesIO()
        pickler = _Pickler(file)
        pickler.dump(state)
        self.structure = file.getbuffer()
        copies = [torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu") for tensor in pickler.tensors]
        self.payload = TensorBytes(copies)
        self._uncopied = list(zip(pickler.tensors, copies, strict=True))

    def copy_tensors(self, postpone: Iterable[torch.Tensor] = ()) -> None:
        """Copy the remaining tensors, except those in ``postpone``."""
        later = {local(tensor).data_ptr() for tensor in postpone}
        for tensor, copy in self._uncopied:
            if tensor.data_ptr() not in later:
                copy.copy_(tensor)
        self._uncopied = [pair for pair in self._uncopied if pair[0].data_ptr() in later]
