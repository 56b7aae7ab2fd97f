"""The machine code of every GPU gives the bytes of the reference. See the package ``machine`` for how it runs."""

from __future__ import annotations

import functools

import pytest
import torch

from monarch_titan.float8.format import BlockFormat
from monarch_titan.float8.kernels import DTYPES
from monarch_titan.gpu_check.float8_inputs import QuantizationCase, spread, with_scale
from monarch_titan.gpu_check.float8_kernels import calls_of, hard_calls
from tests.simulators.machine import hip_runtime, tools
from tests.support.kernels.builds import ARCHITECTURES, KERNEL_NAMES
from tests.support.kernels.inputs import FORMATS, every_bf16

CPU = torch.device("cpu")

every_gpu = pytest.mark.parametrize("gpu", ARCHITECTURES, indirect=True)
every_format = pytest.mark.parametrize("format", FORMATS, ids=lambda format: format.element)


def labelled(cases: list[QuantizationCase], format: BlockFormat, dtypes=tuple(DTYPES)):
    return ((case.name, call) for case in cases for dtype in dtypes for call in calls_of(case, dtype, format, CPU))


@pytest.mark.slow
@every_gpu
@pytest.mark.ci(case="gfx942")
@pytest.mark.ci(case="sm_89")
def test_every_kernel_on_the_hard_cases(gpu):
    gpu.interpreter.launched.clear()
    assert gpu.wrong(hard_calls(CPU)) == []
    assert sorted(gpu.interpreter.launched) == KERNEL_NAMES


@functools.cache
def every_bf16_cases() -> list[QuantizationCase]:
    """Every bf16 value among its neighbours, and under fixed scales of very different sizes."""
    values = every_bf16()
    scaled = [
        QuantizationCase(name=f"up to {largest}", values=with_scale(values[values.abs() <= largest], largest))
        for largest in (448.0, 3.5, 1e30, 1e-30, 2.0**-120, 2.0**-140)
    ]
    return [QuantizationCase(name="in their order", values=values, segments=3), *scaled]


@every_gpu
@every_format
@pytest.mark.ci(case="gfx942")
def test_every_bf16(gpu, format):
    calls = labelled(every_bf16_cases(), format)
    assert gpu.wrong(item for item in calls if item[1].operation in ("quantize_pack", "unpack")) == []


@every_gpu
@pytest.mark.parametrize("ranks", [4, 5, 6, 8, 33, 64])
@pytest.mark.ci(case="gfx942")
def test_more_ranks(gpu, ranks):
    case = QuantizationCase(name=f"{ranks} ranks", values=spread(4097, seed=ranks), segments=ranks)
    assert gpu.wrong(labelled([case], BlockFormat(), [torch.float32])) == []


@pytest.mark.slow
@pytest.mark.not_in_ci
def test_amds_own_runtime_loads_and_launches_every_kernel(built, tmp_path):
    prefix = tools.hip_prefix()
    tools.objdump()
    built(hip_runtime.OTHER_ARCHITECTURE)
    report = hip_runtime.run(prefix, built(hip_runtime.ARCHITECTURE), tmp_path)
    assert report == {
        "wrong": [],
        "launched": KERNEL_NAMES,
        "refusal": "hipModuleLoadData failed for unpack on GPU 0 with error 209: "
        "no kernel image is available for execution on the device.",
    }
