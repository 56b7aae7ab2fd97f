"""Writes a safetensors file one tensor at a time. The library's ``save_file`` needs all of them in memory."""

from __future__ import annotations

import functools
import json
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

import torch
from safetensors.torch import save

LENGTH_BYTES = 8
"""A file begins with the length of its header, which is padded to a multiple of this."""


def write_safetensors(
    path: Path, planned: Mapping[str, torch.Tensor], tensors: Iterable[tuple[str, torch.Tensor]]
) -> None:
    """Write a file durably. Raises OSError, and ValueError if ``tensors`` are not the planned ones.

    Args:
        planned: tensors with the names, shapes and types of all, on any device.
        tensors: their values, contiguous and on the CPU, in any order.
    """
    entries = {}
    starts = {}
    size = 0
    for name in sorted(planned, key=lambda name: (-planned[name].itemsize, name)):  # so that each is aligned
        tensor = planned[name]
        starts[name] = size
        size += tensor.nbytes
        entries[name] = {"dtype": _name_of(tensor.dtype), "shape": tensor.shape, "data_offsets": [starts[name], size]}
    header = json.dumps({"__metadata__": {"format": "pt"}, **entries}, separators=(",", ":")).encode()
    header += b" " * (-len(header) % LENGTH_BYTES)
    with path.open("wb") as file:
        file.write(len(header).to_bytes(LENGTH_BYTES, "little") + header)
        for name, tensor in tensors:
            if name not in starts or (tensor.shape, tensor.dtype) != (planned[name].shape, planned[name].dtype):
                raise ValueError(f"{name} has been converted to another tensor than it was without its values")
            file.seek(LENGTH_BYTES + len(header) + starts.pop(name))
            file.write(tensor.detach().reshape(-1).view(torch.uint8).numpy().data)
        if starts:
            raise ValueError(f"{min(starts)} is missing after the conversion")
        file.flush()
        os.fsync(file.fileno())


@functools.cache
def _name_of(dtype: torch.dtype) -> str:
    """Return the library's name of a type, such as ``BF16``."""
    file = save({"tensor": torch.zeros(1, dtype=dtype)})
    header = file[LENGTH_BYTES : LENGTH_BYTES + int.from_bytes(file[:LENGTH_BYTES], "little")]
    return json.loads(header)["tensor"]["dtype"]
