"""The comparison of compiled and uncompiled gradients. ``tests/gpu/recipes`` has it with real trainers."""

import json
import math

import pytest
import torch

from monarch_titan.gpu_check.gradients import FLOAT8_LIMIT, compare


@pytest.fixture
def right():
    experts = torch.randn(64, 16, 16, generator=torch.Generator().manual_seed(0))
    experts[5] = 0  # it has had no token
    return {"experts": experts, "norm": torch.ones(16)}


def test_rounding_passes(right):
    rounded = {name: gradient.to(torch.float8_e4m3fn) for name, gradient in right.items()}
    finding = compare("model", rounded, right, FLOAT8_LIMIT)
    assert not finding.wrong and finding.message.startswith("model: 65 gradients are within")


@pytest.mark.parametrize(
    "spoil", [torch.t, torch.zeros_like, lambda each: 2 * each, lambda each: each.clone().fill_diagonal_(math.nan)]
)
def test_one_of_64_experts_is_named(right, spoil):
    experts = right["experts"].clone()
    experts[7] = spoil(right["experts"][7])
    finding = compare("model", right | {"experts": experts}, right, FLOAT8_LIMIT)
    assert finding.wrong and "1 of 65 gradients differ" in finding.message and "experts[7]" in finding.message
    json.dumps(finding.to_json(), allow_nan=False)
