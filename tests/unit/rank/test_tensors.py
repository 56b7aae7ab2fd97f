"""What is told of tensors to compare them."""

from __future__ import annotations

import pytest
import torch

from monarch_titan.rank import tensors
from monarch_titan.rank.tensors import checksums, quick_checksum


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int64, torch.uint8])
def test_condensed_tensors_differ_where_any_bit_or_place_does(monkeypatch, dtype):
    torch.manual_seed(0)
    values = (1000 * torch.rand(1000)).to(dtype)
    said = checksums(values).tolist()
    for index in (0, 1, 500, 999):
        for byte in range(dtype.itemsize):
            other = values.clone()
            other.view(torch.uint8)[index * dtype.itemsize + byte] ^= 1
            assert checksums(other)[0] != said[0]
    swapped = values.clone()
    swapped[[3, 700]] = values[[700, 3]]
    assert values[3] != values[700] and checksums(swapped).tolist() != said
    monkeypatch.setattr(tensors, "CHUNK", 7)
    assert checksums(values).tolist() == said
    assert checksums(values[:0]).tolist() == [0, 0]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_quick_checksum_changes_with_any_bit(dtype):
    tensors = [torch.randn(3, 5).to(dtype).T, torch.empty(0, dtype=dtype), torch.randn(2).to(dtype)]
    seen = {quick_checksum(tensors)}
    assert quick_checksum([tensor.contiguous() for tensor in tensors]) in seen
    for bit in range(8 * dtype.itemsize):
        changed = tensors[2].clone()
        changed.view(torch.uint8)[bit // 8] ^= 1 << bit % 8
        seen.add(quick_checksum([*tensors[:2], changed]))
    assert len(seen) == 1 + 8 * dtype.itemsize
