"""What limits the kernels' speed on a GPU, counted in the interpreters: bytes, write requests and waves."""

from __future__ import annotations

import re

import pytest
import torch

from monarch_titan.float8 import collectives, compiled
from monarch_titan.float8.format import BLOCK, BlockFormat
from monarch_titan.float8.kernels import DTYPES
from monarch_titan.gpu_check.float8_inputs import QuantizationCase, spread
from monarch_titan.gpu_check.float8_kernels import calls_of
from tests.simulators.machine import code_object
from tests.simulators.machine.memory import PIECE
from tests.support.kernels.builds import AMD, ARCHITECTURES, KERNEL_NAMES, KERNELS, OPERATIONS
from tests.support.kernels.inputs import FORMATS

CPU = torch.device("cpu")

every_gpu = pytest.mark.parametrize("gpu", ARCHITECTURES, indirect=True)
every_dtype = pytest.mark.parametrize("dtype", DTYPES, ids=DTYPES.get)


def stated_bytes(operation: str, dtype: torch.dtype, ranks: int) -> float:
    """Evaluate a header's line such as ``5.03 to f32, 3.03 to bf16`` or ``1.031 per rank + 1.031``."""
    line = re.search(r"^// Bytes per element: (.*)\.$", (KERNELS / f"{operation}.hip").read_text(), re.MULTILINE)[1]
    per_rank = re.match(r"([\d.]+) per rank", line)
    once = re.search(rf"([\d.]+)(?: (?:from|to) {DTYPES[dtype]}|$)", line)
    return float(once[1]) + (ranks * float(per_rank[1]) if per_rank else 0)


@every_gpu
@every_dtype
@pytest.mark.parametrize("format", FORMATS, ids=lambda format: format.element)
@pytest.mark.ci(case="gfx942")
def test_each_byte_is_moved_once_in_wide_accesses_as_the_headers_say(gpu, dtype, format):
    ranks, segment = 2, 24 * BLOCK
    case = QuantizationCase(name="whole blocks", values=spread(ranks * segment, seed=1), segments=ranks)
    for call in calls_of(case, dtype, format, CPU):
        traffic = gpu.traffic(call)
        assert traffic.read == sum(tensor.nbytes for tensor in call.inputs), call.name
        assert traffic.written == sum(tensor.nbytes for tensor in call.outputs), call.name
        elements = segment if call.operation.startswith("reduce") else ranks * segment
        stated = stated_bytes(call.operation, dtype, ranks)
        assert (traffic.read + traffic.written) / elements == pytest.approx(stated, abs=0.005), call.name
        assert traffic.accesses < elements, call.name


@every_gpu
@every_dtype
@pytest.mark.parametrize("replicas", range(2, 9))
@pytest.mark.ci(case="gfx942")
def test_stores_are_coalesced(gpu, dtype, replicas):
    """The segments are shorter than those of a GPU's chunk, but aligned like them. Rows are DeepSeek-V3's tokens."""
    real = collectives.layouts(collectives.GPU_CHUNK, replicas, BlockFormat(), on_gpu=True)[0].segment
    segment = 128 * BLOCK + real % BLOCK
    case = QuantizationCase(
        name="a chunk", values=spread(replicas * segment, seed=replicas), segments=replicas, columns=7168
    )
    ratios = {}
    for call in calls_of(case, dtype, BlockFormat(), CPU):
        fewest = sum(tensor.nbytes for tensor in call.outputs) / PIECE
        ratios[call.operation] = gpu.traffic(call).write_requests / fewest
    assert sorted(ratios) == OPERATIONS
    assert all(1 <= ratio <= 1.5 for ratio in ratios.values()), ratios


def descriptors(built, architecture: str) -> dict[str, code_object.Descriptor]:
    images = compiled.images(built(architecture), architecture).values()
    found = {name: descriptor for image in images for name, _, descriptor in code_object.descriptors(image)}
    assert len(found) == len(KERNEL_NAMES)
    return found


@pytest.mark.parametrize("architecture", AMD)
@pytest.mark.ci(case="gfx942")
def test_no_kernel_spills_or_needs_shared_memory(built, architecture):
    for name, descriptor in descriptors(built, architecture).items():
        assert descriptor.scratch_bytes == descriptor.shared_bytes == 0, name


@pytest.mark.parametrize("architecture", AMD)
@pytest.mark.ci(case="gfx942")
def test_every_kernel_reaches_8_waves(built, architecture):
    waves = {name: descriptor.waves for name, descriptor in descriptors(built, architecture).items()}
    assert waves == dict.fromkeys(waves, 8)
