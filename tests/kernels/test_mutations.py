"""A mistake in a line that only GPUs run fails the hard cases."""

from __future__ import annotations

import runpy
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from monarch_titan.gpu_check.float8_kernels import hard_calls
from tests.simulators.machine.gpu import Gpu, Interpreter
from tests.simulators.machine.memory import Fault
from tests.support.kernels.builds import KERNELS, compile_file


@dataclass(frozen=True)
class Mistake:
    architecture: str
    header: str
    right: str
    wrong: str
    operation: str = "quantize_pack"
    fault: str | None = None
    """What stops the interpreter, if the mistake does not just give wrong bytes."""


MISTAKES = {
    "gfx942 does not get the FNUZ format": Mistake("gfx942", "target.h", "#define MT_FNUZ", "#define MT_OTHER"),
    "AMD's conversion gets its values swapped": Mistake(
        "gfx950", "codes.h", "cvt_pk_fp8_f32(a, b,", "cvt_pk_fp8_f32(b, a,"
    ),
    "NVIDIA's conversion gets its values swapped": Mistake("sm_89", "codes.h", '"f"(b), "f"(a)', '"f"(a), "f"(b)'),
    "the workgroup's index has a wrong divisor": Mistake(
        "gfx942", "target.h", "__builtin_amdgcn_workgroup_id_x()", "(__builtin_amdgcn_workgroup_id_x() / 2)"
    ),
    "the maximum stops one shuffle early": Mistake(
        "sm_89", "target.h", "value = larger(value, from_lane<7>(value));", ""
    ),
    "a wide load does not test its alignment": Mistake(
        "sm_89", "access.h", "&& allows_wide(x)) return load_whole", ") return load_whole", fault="load .* misaligned"
    ),
    "a warp does not wait for its shared memory": Mistake(
        "sm_89", "access.h", "__syncwarp();", "", operation="unpack", fault="does not wait for a store"
    ),
}


def gpu_with(mistake: Mistake, folder: Path) -> Gpu:
    """Compile one operation from a copy of the sources with the mistake."""
    kernels = shutil.copytree(KERNELS, folder / "kernels")
    header = kernels / "include" / mistake.header
    source = header.read_text()
    assert source.count(mistake.right) == 1, "the line has changed: make the same mistake in the new one"
    header.write_text(source.replace(mistake.right, mistake.wrong))
    build = runpy.run_path(str(kernels / "build.py"))
    image = compile_file(mistake.architecture, kernels / f"{mistake.operation}.hip", folder, build)
    return Gpu(Interpreter(mistake.architecture), {mistake.operation: image})


@pytest.mark.parametrize("mistake", MISTAKES.values(), ids=MISTAKES)
@pytest.mark.not_in_ci
def test_a_mistake_is_found(mistake, tmp_path):
    gpu = gpu_with(mistake, tmp_path)
    calls = (item for item in hard_calls(torch.device("cpu")) if item[1].operation == mistake.operation)
    if mistake.fault:
        with pytest.raises(Fault, match=mistake.fault):
            gpu.wrong(calls)
    else:
        assert gpu.wrong(calls)
