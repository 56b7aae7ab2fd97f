"""A GPU for the real ``KernelLauncher``: an interpreter stands where the driver would."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterable, Mapping

import numpy as np

from monarch_titan.float8.gpu_kernels import KernelLauncher
from monarch_titan.gpu_check.float8_kernels import KernelCall
from tests.simulators.machine import cdna, code_object, ptx, ptx_program
from tests.simulators.machine.memory import Fault, Memory, Traffic

Kernel = code_object.Kernel | ptx_program.Kernel


class Interpreter:
    """The methods of ``float8.driver.GpuDriver``. A launch runs to its end, or raises Fault."""

    def __init__(self, architecture: str) -> None:
        self.architecture = architecture
        self.memory = Memory([], [])
        self.launched: set[str] = set()

    def selected(self, purpose: str) -> contextlib.nullcontext[None]:
        return contextlib.nullcontext()

    def load(self, image: bytes, purpose: str) -> dict[str, Kernel]:
        return ptx_program.kernels(image) if self.architecture.startswith("sm_") else code_object.kernels(image)

    def find(self, module: dict[str, Kernel], name: str) -> Kernel:
        return module[name]

    def launch(
        self, function: Kernel, groups: int, threads: int, argument: ctypes.Structure | bytes, stream: int, purpose: str
    ) -> None:
        self.launched.add(purpose)
        try:
            with np.errstate(all="ignore"):
                if isinstance(function, ptx_program.Kernel):
                    ptx.run(function, groups, threads, bytes(argument), self.memory)
                else:
                    cdna.run(self.architecture, function, groups, threads, bytes(argument), self.memory)
        except Fault as fault:
            raise Fault(f"{purpose} on {self.architecture}: {fault}") from None


class Gpu:
    """Runs calls on CPU tensors. A kernel can reach only the tensors of its call, and write only the outputs.

    Args:
        images: operation -> its code object.
        driver: a driver that ends in the interpreter, if the launcher is not to use that directly.
    """

    def __init__(self, interpreter: Interpreter, images: Mapping[str, bytes], driver: object = None) -> None:
        self.interpreter = interpreter
        self.launcher = KernelLauncher(driver or interpreter, interpreter.architecture, 304, lambda: 0, images)

    def matches_reference(self, call: KernelCall) -> bool:
        self.interpreter.memory = Memory(call.inputs, call.outputs)
        return call.matches_reference(self.launcher)

    def wrong(self, calls: Iterable[tuple[str, KernelCall]]) -> list[str]:
        """Run labelled calls, and list those whose bytes differ from the reference's."""
        return [f"{call.name} ({label})" for label, call in calls if not self.matches_reference(call)]

    def traffic(self, call: KernelCall) -> Traffic:
        assert self.matches_reference(call), call.name
        return self.interpreter.memory.traffic()
