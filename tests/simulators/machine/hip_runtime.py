"""gfx942 through ``HipDriver`` and AMD's real HIP runtime, over kfd.c in place of the Linux driver.

The interpreter takes the grid, the argument and the descriptor from the packets that the runtime puts into its queue.
kfd.c has to be preloaded, so :func:`run` starts this module as a program. The runtime of this version knows no gfx950.
"""

from __future__ import annotations

import ctypes
import json
import os
import struct
import subprocess
import sys
from ctypes import byref, c_void_p
from pathlib import Path
from typing import Any

import torch

from monarch_titan.float8 import compiled
from monarch_titan.float8.driver import HIP_LIBRARY, DriverError, HipDriver
from monarch_titan.gpu_check.float8_kernels import hard_calls
from tests.simulators.machine import code_object
from tests.simulators.machine.gpu import Gpu, Interpreter
from tests.simulators.machine.memory import Fault
from tests.support.kernels.builds import BUILD, KERNELS

ARCHITECTURE, OTHER_ARCHITECTURE = "gfx942", "gfx90a"

GPU_ID = 1234
"""As in kfd.c."""

NODE = {"mem_banks_count": 1, "caches_count": 0, "io_links_count": 1, "p2p_links_count": 0, "cpu_core_id_base": 0}
CPU = NODE | {"cpu_cores_count": 1, "simd_count": 0}
MI300X = NODE | {
    "cpu_cores_count": 0,
    "simd_count": 1216,
    "simd_id_base": 1 << 31,
    "max_waves_per_simd": 8,
    "lds_size_in_kb": 64,
    "wave_front_size": 64,
    "array_count": 32,
    "simd_arrays_per_engine": 1,
    "cu_per_simd_array": 10,
    "simd_per_cu": 4,
    "max_slots_scratch_cu": 32,
    "gfx_target_version": 90402,
    "vendor_id": 0x1002,
    "device_id": 0x74A1,
    "location_id": 256,
    "drm_render_minor": 128,
    "num_sdma_engines": 2,
    "num_sdma_queues_per_engine": 8,
    "num_cp_queues": 24,
    "max_engine_clk_fcompute": 2100,
    "fw_version": 177,
    "capability": 0xA473A280,
    "num_xcc": 8,
    "unique_id": 1,
}

COPY_THREADS = 64
"""Threads per workgroup of the runtime's own kernel, with which its loader copies code to the device."""


def run(prefix: Path, built: Path, scratch: Path) -> dict[str, Any]:
    """Return :func:`report` from a process with the runtime of a conda environment."""
    write_topology(scratch / "topology")
    (scratch / "drm").symlink_to(prefix / "include" / "libdrm")  # Linux's header for the driver includes drm/drm.h
    flags = ("-x", "c", "-O1", "-Wall", "-Werror", "-shared", "-fPIC", "-pthread", f"-I{scratch}")
    BUILD["run"](BUILD["compiler"](), *flags, Path(__file__).with_name("kfd.c"), "-o", scratch / "kfd.so")
    # The suite hides the host's GPUs, which would also hide the simulated one.
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_VISIBLE_DEVICES")} | {
        # The runtime needs its own C++ library, which is newer than the one that torch would load.
        "LD_PRELOAD": f"{scratch / 'kfd.so'}:{prefix / 'lib' / 'libstdc++.so.6'}",
        "KFD_TOPOLOGY": str(scratch / "topology"),
        "HSA_ENABLE_SDMA": "0",
        "HSA_ENABLE_INTERRUPT": "0",
    }
    command = [sys.executable, "-m", __name__, prefix / "lib" / HIP_LIBRARY, built]
    done = subprocess.run(
        command, env=environment, cwd=KERNELS.parent, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def write_topology(folder: Path) -> None:
    """Describe a CPU and a GPU as the driver does in sysfs."""
    files: dict[str, dict[str, int] | int] = {
        "generation_id": 1,
        "system_properties": {"platform_oem": 0, "platform_id": 0, "platform_rev": 0},
    }
    for node, (gpu_id, properties) in enumerate([(0, CPU), (GPU_ID, MI300X)]):
        memory = {"heap_type": node, "size_in_bytes": 1 << 34, "width": 64, "mem_clk_max": 1300}
        link = {"type": 2, "node_from": node, "node_to": 1 - node, "weight": 20, "flags": 1}
        files |= {
            f"nodes/{node}/gpu_id": gpu_id,
            f"nodes/{node}/properties": properties,
            f"nodes/{node}/mem_banks/0/properties": memory,
            f"nodes/{node}/io_links/0/properties": link,
        }
    for name, content in files.items():
        lines = [f"{key} {value}" for key, value in content.items()] if isinstance(content, dict) else [content]
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("".join(f"{line}\n" for line in lines))


class ObservedDriver(HipDriver):
    """The real driver, whose launches wait until the interpreter has run the runtime's packet."""

    def __init__(self, interpreter: Interpreter) -> None:
        super().__init__(0)
        self.interpreter = interpreter
        self.modules: dict[int | None, dict[str, code_object.Kernel]] = {}
        self.functions: dict[int | None, code_object.Kernel] = {}
        self.packets: list[tuple[bytes, int, int, bytes]] = []
        self.callback = ctypes.CFUNCTYPE(None, c_void_p)(self.on_dispatch)
        c_void_p.in_dll(ctypes.CDLL(None), "kfd_on_dispatch").value = ctypes.cast(self.callback, c_void_p).value
        self.stream = c_void_p()
        self.call("hipStreamCreate", "the test", byref(self.stream))

    def load(self, image: bytes, purpose: str) -> c_void_p:
        module = super().load(image, purpose)
        self.modules[module.value] = code_object.kernels(image)
        return module

    def find(self, module: c_void_p, name: str) -> c_void_p:
        function = super().find(module, name)
        self.functions[function.value] = self.modules[module.value][name]
        return function

    def launch(
        self, function: c_void_p, groups: int, threads: int, argument: ctypes.Structure, stream: int, purpose: str
    ) -> None:
        super().launch(function, groups, threads, argument, self.stream.value, purpose)
        self.call("hipStreamSynchronize", purpose, self.stream)
        [(descriptor, *launch)], self.packets = self.packets, []
        kernel = self.functions[function.value]
        if descriptor != kernel.descriptor.raw:
            raise Fault(f"the runtime has dispatched another kernel than {purpose}")
        self.interpreter.launch(kernel, *launch, stream, purpose)

    def on_dispatch(self, address: int) -> None:
        """Record a packet's descriptor, workgroups, threads and argument. The queue's thread calls this."""
        threads, grid, code, argument = struct.unpack_from("<4xH6xI16xQQ", ctypes.string_at(address, 64))
        if threads == COPY_THREADS:
            source, target, source_end = struct.unpack("<QQ48xQ", ctypes.string_at(argument, 72))
            ctypes.memmove(target, source, source_end - source)
        else:
            descriptor = code_object.Descriptor(ctypes.string_at(code, code_object.DESCRIPTOR_BYTES))
            packed = ctypes.string_at(argument, descriptor.argument_bytes)
            self.packets.append((descriptor.raw, grid // threads, threads, packed))


def report(library: str, built: Path) -> dict[str, Any]:
    """Run the hard calls, and try to load the code of another GPU."""
    ctypes.CDLL(library)  # as torch would: HipDriver has to find it
    interpreter = Interpreter(ARCHITECTURE)
    driver = ObservedDriver(interpreter)
    wrong = Gpu(interpreter, compiled.images(built, ARCHITECTURE), driver).wrong(hard_calls(torch.device("cpu")))
    try:
        driver.load(compiled.images(built, OTHER_ARCHITECTURE)["unpack"], "unpack")
        refusal = None
    except DriverError as error:
        refusal = str(error)
    return {"wrong": wrong, "launched": sorted(interpreter.launched), "refusal": refusal}


if __name__ == "__main__":
    torch.set_num_threads(1)
    print(json.dumps(report(sys.argv[1], Path(sys.argv[2]))), flush=True)
