"""The torch ops: valid input gives the reference's bytes, and invalid input an error that names the argument."""

from __future__ import annotations

import logging
from unittest.mock import MagicMock

import pytest
import torch

from monarch_titan.float8 import checks, kernels, ops, reference
from monarch_titan.float8.format import BLOCK, BlockFormat
from monarch_titan.float8.gpu_kernels import MAX_BLOCKS, KernelLauncher
from monarch_titan.float8.kernels import CpuKernels
from monarch_titan.kernels import build
from tests.support.kernels.inputs import same, spread

E4M3 = BlockFormat()
X = spread(300, seed=1)
WIRE = reference.quantize_pack(X, 2, E4M3)
ROWS = reference.quantize_rows(spread(512, seed=2).view(2, 256), E4M3)

VIEWS = {
    "(2, 3, 4)": spread(24, seed=0).view(2, 3, 4),
    "scalar": torch.tensor(3.0),
    "transposed": spread(600, seed=0).view(20, 30).T,
    "strided": spread(4097, seed=0)[::3],
    "odd offset": spread(4097, seed=0)[1:],
    "odd offset of bf16": spread(4097, seed=0, dtype=torch.bfloat16)[3:],
    "expanded": spread(7, seed=0).view(7, 1).expand(7, 300),
    "channels last": spread(2 * 3 * 8 * 8, seed=0).view(2, 3, 8, 8).to(memory_format=torch.channels_last),
    "empty": torch.empty(3, 0, 5),
}


@pytest.mark.parametrize("name", VIEWS)
@pytest.mark.parametrize("segments", [1, 3])
def test_any_shape_and_strides(name, segments):
    x = VIEWS[name]
    wire = ops.quantize_pack(x, segments)
    same(wire, reference.quantize_pack(x.contiguous(), segments, E4M3))
    same(ops.unpack(wire, x.numel()), reference.unpack(wire, x.numel(), torch.float32, E4M3))
    noise = torch.randn(x.shape, generator=torch.Generator().manual_seed(0))
    actual, wanted = noise.clone(), noise.clone()
    same(ops.quantize_pack_ef(x, actual, segments), reference.quantize_pack_ef(x.contiguous(), wanted, segments, E4M3))
    same(actual, wanted)


def test_residual_may_be_strided():
    actual, wanted = torch.zeros(600)[::2], torch.zeros(300)
    ops.quantize_pack_ef(X, actual)
    reference.quantize_pack_ef(X, wanted, 1, E4M3)
    same(actual.contiguous(), wanted)


def test_wires_and_rows_may_be_unaligned():
    for shift in (1, 2, 3):
        moved = torch.empty(WIRE.numel() + shift, dtype=torch.uint8)[shift:].view(WIRE.shape).copy_(WIRE)
        same(ops.unpack(moved, 300), ops.unpack(WIRE, 300))
        same(ops.reduce_segments(moved, 150), reference.reduce_segments(WIRE, 150, E4M3))
        same(ops.reduce_requant(moved), reference.reduce_requant(WIRE, E4M3))
    wide = torch.stack([ROWS, ROWS], dim=2)
    same(ops.dequantize_rows(wide[:, :, 1]), ops.dequantize_rows(ROWS))
    square = spread(256 * 256, seed=4).view(256, 256)
    same(ops.quantize_rows(square.T), reference.quantize_rows(square.T.contiguous(), E4M3))


@pytest.mark.parametrize("gap", [1, 2, 4, 16])
def test_segments_may_have_gaps_between_them(gap):
    message = torch.full((2, WIRE.shape[1] + gap), 0x55, dtype=torch.uint8)
    wire = message[:, :-gap]
    assert ops.is_direct(wire) == (gap % 4 == 0), "a GPU needs each segment to be 4-byte aligned"
    ops.quantize_pack_out(X, wire, 2)
    same(wire.contiguous(), WIRE)
    assert (message[:, -gap:] == 0x55).all()
    same(ops.unpack(wire, 300), ops.unpack(WIRE, 300))
    same(ops.reduce_segments(wire, 150), ops.reduce_segments(WIRE, 150))
    same(ops.reduce_requant(wire), ops.reduce_requant(WIRE))


def test_rows_with_gaps_and_a_repeated_segment():
    same(ops.dequantize_rows(torch.cat([ROWS, ROWS], 1)[:, : ROWS.shape[1]]), ops.dequantize_rows(ROWS))
    same(ops.reduce_requant(WIRE[:1].expand(3, -1)), ops.reduce_requant(WIRE[:1].repeat(3, 1)))


@pytest.mark.parametrize("strided", [False, True])
def test_out_forms(strided):
    def buffer(shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        return torch.ones(*shape, 2, dtype=dtype)[..., 0] if strided else torch.ones(shape, dtype=dtype)

    wire = buffer(tuple(WIRE.shape), torch.uint8)
    ops.quantize_pack_out(X, wire, 2)
    same(wire.contiguous(), WIRE)
    actual, wanted = torch.ones(300), torch.ones(300)
    ops.quantize_pack_ef_out(X, actual, wire, 2)
    same(wire.contiguous(), reference.quantize_pack_ef(X, wanted, 2, E4M3))
    same(actual, wanted)
    segment = buffer(tuple(WIRE.shape[1:]), torch.uint8)
    ops.reduce_requant_out(WIRE, segment)
    same(segment.contiguous(), reference.reduce_requant(WIRE, E4M3))
    total = buffer((10, 15), torch.float32)
    ops.reduce_segments_out(WIRE, total)
    same(total.flatten(), reference.reduce_segments(WIRE, 150, E4M3))
    rounded = buffer((10, 15), torch.bfloat16)
    ops.reduce_segments_out(WIRE, rounded)
    same(rounded.flatten(), total.flatten().bfloat16())
    back = buffer((30, 10), torch.bfloat16)
    ops.unpack_out(WIRE, back)
    same(back.flatten(), reference.unpack(WIRE, 300, torch.bfloat16, E4M3))


CALLS = {
    "quantize_pack": (X, 2, "int8"),
    "quantize_pack_ef": (X, torch.zeros(300), 3),
    "reduce_segments": (WIRE, 150),
    "reduce_requant": (WIRE,),
    "unpack": (WIRE, 300, torch.bfloat16),
    "quantize_pack_out": (X, torch.empty_like(WIRE), 2),
    "reduce_segments_out": (WIRE, torch.empty(10, 15)),
    "unpack_out": (WIRE, torch.empty(30, 10, dtype=torch.bfloat16)),
    "quantize_pack_ef_out": (X, torch.zeros(300), torch.empty_like(WIRE), 2),
    "reduce_requant_out": (WIRE, torch.empty_like(WIRE[0])),
    "quantize_rows": (X[:256].view(2, 128), "int8"),
    "dequantize_rows": (ROWS, torch.float32),
}


@pytest.mark.parametrize("name", CALLS)
def test_opcheck(name):
    """Schema, aliasing, fake tensors and compilation, static and dynamic: torch's own checks."""
    torch.library.opcheck(getattr(ops, name), CALLS[name])


@pytest.mark.parametrize("name", [name for name in CALLS if not name.endswith("_out")])
def test_shapes_are_known_without_data(name):
    def to_meta(argument):
        return argument.to("meta") if isinstance(argument, torch.Tensor) else argument

    real = getattr(torch.ops.monarch_titan, name)(*CALLS[name])
    meta = getattr(torch.ops.monarch_titan, name)(*map(to_meta, CALLS[name]))
    assert (meta.shape, meta.dtype, meta.device.type) == (real.shape, real.dtype, "meta")


def test_compiles():
    def there_and_back(x: torch.Tensor) -> torch.Tensor:
        return ops.unpack(ops.quantize_pack(x * 2, 3), x.numel()) + 1

    compiled = torch.compile(there_and_back, backend="aot_eager", fullgraph=True, dynamic=True)
    for numel in (4097, 128, 5):
        same(compiled(spread(numel, seed=1)), there_and_back(spread(numel, seed=1)))


@pytest.mark.parametrize(
    "call, message",
    [
        (lambda: ops.quantize_pack(X.half()), "x must be float32 or bfloat16, got float16."),
        (lambda: ops.quantize_pack(X, 0), "segments must be at least 1, got 0."),
        (lambda: ops.quantize_pack(X, 1, "e3m4"), "element must be one of e4m3, int8, got 'e3m4'."),
        (lambda: ops.quantize_pack_ef(X, X.double()), "residual must be float32, got float64."),
        (lambda: ops.quantize_pack_ef(X, X[1:]), "residual must have the shape of x, (300,), got (299,)."),
        (lambda: ops.reduce_segments(WIRE, 1000), "wire must have the shape (ranks, 1056) for 1000 elements"),
        (lambda: ops.reduce_segments(WIRE.int(), 150), "wire must be uint8, got int32."),
        (lambda: ops.reduce_segments(WIRE, -1), "numel must not be negative, got -1."),
        (lambda: ops.reduce_requant(WIRE[:, 1:]), "wire must have the shape (ranks, stride), where"),
        (lambda: ops.unpack(WIRE, 3000), "wire must have the shape (segments, 1584) for 1500 elements per segment"),
        (lambda: ops.unpack(WIRE[:0], 0), "wire must have the shape (segments, 0)"),
        (lambda: ops.unpack(WIRE[0], 150), "wire must have the shape (segments, "),
        (lambda: ops.unpack(WIRE, 300, torch.float16), "dtype must be float32 or bfloat16, got float16."),
        (lambda: ops.quantize_pack_out(X, WIRE), "out must have the shape (1, 400), got (2, 272)."),
        (lambda: ops.unpack_out(WIRE, X.half()), "out must be float32 or bfloat16, got float16."),
        (lambda: ops.reduce_segments_out(WIRE, X.half()), "out must be float32 or bfloat16, got float16."),
        (lambda: ops.quantize_pack_ef_out(X, X.clone(), WIRE), "out must have the shape (1, 400), got (2, 272)."),
        (lambda: ops.reduce_requant_out(WIRE, WIRE), "out must have the shape (272,), got (2, 272)."),
        (lambda: ops.quantize_rows(X.view(3, 100)), "x must have the shape (rows, a multiple of 128), got (3, 100)."),
        (lambda: ops.dequantize_rows(ROWS[:, 1:]), "rows must have the shape (rows, a multiple of 132), got (2, 263)."),
    ],
)
def test_a_bad_argument_is_named(call, message):
    with pytest.raises(ValueError) as error:
        call()
    assert str(error.value).startswith(message)


def test_all_arguments_are_on_one_device_that_has_kernels():
    """Calls the check directly, because torch dispatches meta tensors to an op's fake implementation."""
    nowhere = X.to("meta")
    assert checks.check_devices({"x": X, "residual": X}) == torch.device("cpu")
    with pytest.raises(ValueError, match=r"^residual must be on the device of x, cpu, got meta\.$"):
        checks.check_devices({"x": X, "residual": nowhere})
    with pytest.raises(ValueError, match=r"^x must be on a CPU, or a CUDA or ROCm GPU, got meta\.$"):
        checks.check_devices({"x": nowhere, "residual": nowhere})


def test_which_implementation_runs_is_logged_once(caplog, monkeypatch, tmp_path):
    monkeypatch.setattr(CpuKernels, "path", tmp_path / "none.so")
    ops.implementation.cache_clear()
    try:
        with caplog.at_level(logging.INFO):
            wires = [ops.quantize_pack(X, 2) for _ in range(3)]
    finally:
        ops.implementation.cache_clear()
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert str(tmp_path) in caplog.text
    same(wires[0], WIRE)


def test_a_library_that_was_built_for_other_arguments_is_refused(monkeypatch):
    if not CpuKernels.path.exists():
        pytest.skip("there is no C++ compiler to build the library with")
    monkeypatch.setattr(kernels, "ABI", "abi0")
    with pytest.raises(OSError, match=r"\.so was built from another version of the FP8 kernels: install monarch_titan"):
        CpuKernels()


def test_the_largest_grid():
    driver = MagicMock()
    launcher = KernelLauncher(driver, "gfx942", 304, lambda: 0, {"quantize_pack": b""})
    launcher.quantize_pack(torch.empty(MAX_BLOCKS * BLOCK, device="meta"), 1, E4M3)
    assert driver.find.call_args.args[1] == f"quantize_pack_f32_e4m3_{build.ABI}"
    _, groups, threads, *_ = driver.launch.call_args.args
    assert groups * threads == 2**32 - threads
    with pytest.raises(ValueError, match=r"^quantize_pack takes at most 68,719,472,640 elements on a GPU, got 68,"):
        launcher.quantize_pack(torch.empty(MAX_BLOCKS * BLOCK + 1, device="meta"), 1, E4M3)
