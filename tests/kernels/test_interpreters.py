"""The interpreters themselves: what they refuse, what they count, and their FP8 conversions."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch

from monarch_titan.float8.gpu_kernels import TEAMS, THREADS
from monarch_titan.float8.kernels import POINTER, U32, KernelArguments
from tests.simulators.machine import fp8, tools
from tests.simulators.machine.gpu import Gpu, Interpreter
from tests.simulators.machine.memory import Access, Fault, Memory, Traffic
from tests.support.kernels.builds import HERE, compile_file
from tests.support.kernels.inputs import every_bf16, same, spread


class Sample(KernelArguments):
    name = "samples"
    _fields_ = (("input", POINTER), ("out", POINTER), ("blocks", U32))


@pytest.fixture(scope="module", params=["gfx942", "sm_89"])
def samples(request, tmp_path_factory) -> Gpu:
    image = compile_file(request.param, HERE / "samples.hip", tmp_path_factory.mktemp("samples"))
    return Gpu(Interpreter(request.param), {Sample.name: image})


def run(gpu: Gpu, kernel: str, shift: int = 0) -> list[int]:
    """Run one workgroup on its threads' indices, which start ``shift`` bytes after an aligned address."""
    indices = torch.arange(THREADS, dtype=torch.int32)
    raw = torch.cat([torch.zeros(shift, dtype=torch.uint8), indices.view(torch.uint8)])[shift:]
    out = torch.zeros_like(indices)
    gpu.interpreter.memory = Memory([raw], [out])
    gpu.launcher.launch(kernel, Sample(raw.data_ptr(), out.data_ptr(), TEAMS))
    return out.tolist()


MAXIMA = [thread | 7 for thread in range(THREADS)]


def test_adjacent_stores_need_the_fewest_requests(samples):
    assert run(samples, "maximum") == MAXIMA
    assert samples.interpreter.memory.traffic() == Traffic(read=1024, written=1024, write_requests=16, accesses=512)


def test_scattered_stores_need_all_requests_in_every_wave(samples):
    """Every wave also reads 8 words, each with several lanes."""
    run(samples, "scatter")
    waves = 8 if samples.interpreter.architecture == "sm_89" else 4
    expected = Traffic(read=32 * waves, written=1024, write_requests=16 * waves, accesses=512)
    assert samples.interpreter.memory.traffic() == expected


@pytest.mark.parametrize(
    "kernel, message",
    [
        ("load_beyond", "a load of 4 bytes is outside the tensors: (global_load|ld.global)"),
        ("store_before", "a store of 4 bytes is outside the outputs: (global_store|st.global)"),
        ("store_to_input", "a store of 4 bytes is outside the outputs: (global_store|st.global)"),
        ("lane_leaves", "a shuffle needs a lane that does not reach it: (v_.*_dpp|shfl)"),
        ("unknown", "the instruction is unknown: (v_floor_f32|cvt.rmi)"),
    ],
)
def test_a_fault_names_the_kernel_and_the_instruction(samples, kernel, message):
    with pytest.raises(Fault, match=rf"^{kernel} on {samples.interpreter.architecture}: {message}"):
        run(samples, kernel)


def test_only_nvidia_needs_alignment(samples):
    if samples.interpreter.architecture == "sm_89":
        with pytest.raises(Fault, match="a load of 4 bytes is misaligned"):
            run(samples, "maximum", shift=2)
    else:
        assert run(samples, "maximum", shift=2) == MAXIMA


def test_an_argument_of_another_size_is_refused(samples):
    class Longer(Sample):
        _fields_ = (("more", POINTER),)

    with pytest.raises(Fault, match="the argument must have 24 bytes, got 32"):
        samples.launcher.launch("maximum", Longer(0, 0, TEAMS))


def test_the_gaps_of_a_wire_are_outside_it():
    wire = torch.ones(2, 32, dtype=torch.uint8)[:, :16]
    memory = Memory([wire], [])

    def load(offset: int) -> np.ndarray:
        return memory.load(Access(np.array([wire.data_ptr() + offset]), np.array([0]), size=4), alignment=1)

    assert load(12).all() and load(32).all()
    for offset in (13, 16, 31, 45):
        with pytest.raises(Fault, match="outside the tensors"):
            load(offset)


ALL_CODES = torch.arange(256).to(torch.uint8)

every_variant = pytest.mark.parametrize(
    "variant, dtype", [(fp8.OCP, torch.float8_e4m3fn), (fp8.FNUZ, torch.float8_e4m3fnuz)], ids=["ocp", "fnuz"]
)


@every_variant
def test_codes_mean_what_they_mean_to_torch(variant, dtype):
    same(torch.from_numpy(variant.decode(np.arange(256))), ALL_CODES.view(dtype).float())


@every_variant
def test_values_are_rounded_as_torch_rounds_them(variant, dtype):
    grid = ALL_CODES.view(dtype).float()
    grid = grid[grid.isfinite()].sort().values
    ties = (grid[1:] + grid[:-1]) / 2
    neighbours = [ties.nextafter(torch.tensor(limit)) for limit in (math.inf, -math.inf)]
    values = torch.cat([ties, *neighbours, every_bf16(), spread(4096, seed=1)])
    values = values[values.abs() <= grid.max()]
    same(torch.from_numpy(variant.encode(values.numpy()).astype(np.uint8)), values.to(dtype).view(torch.uint8))


@pytest.mark.parametrize("variant", [fp8.OCP, fp8.FNUZ], ids=["ocp", "fnuz"])
def test_what_is_out_of_range_is_no_number(variant):
    values = np.float32([1.1, -1.1, math.inf, math.nan]) * variant.largest
    assert np.isnan(variant.decode(variant.encode(values))).all()


@pytest.mark.parametrize("find, advice", [(tools.objdump, "llvm-22"), (tools.hip_prefix, "hip-runtime-amd")])
def test_a_missing_tool_skips_with_advice(monkeypatch, tmp_path, find, advice):
    for name in ("PATH", tools.HIP):
        monkeypatch.setenv(name, str(tmp_path))
    with pytest.raises(pytest.skip.Exception, match=advice):
        find()
