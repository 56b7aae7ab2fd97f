"""Callbacks that make a GPU fail, or do nothing."""

import ctypes
import os
import time
from pathlib import Path

import torch

from monarch_titan.training.callback import Callback

HANG_SECONDS = 200


def _assertion():
    torch.zeros(4, device="cuda")[torch.full((1,), 9, device="cuda")]


def _allocation():
    torch.cuda.set_per_process_memory_fraction(0.05)  # or an expandable segment first takes what other tests need
    torch.empty(2**42, dtype=torch.uint8, device="cuda")


def _hang():
    if "STAND_IN_GPUS" not in os.environ:
        torch.cuda._sleep(HANG_SECONDS * 2 * 10**9)  # in cycles
        return
    stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
    program = ctypes.CDLL(None)
    program.cudaLaunchHostFunc(stream, program.sleep, ctypes.c_void_p(HANG_SECONDS))


class DeviceFaults(Callback):
    """Each fault strikes once, after the optimizer's kernels. The file ``struck_STEP`` has its time."""

    def __init__(self, assertion=(), allocation=(), hang=()):
        kinds = {_assertion: assertion, _allocation: allocation, _hang: hang}
        self._faults = {step: fault for fault, steps in kinds.items() for step in steps}

    def on_setup(self):
        self.trainer.optimizers.optimizers[-1].register_step_post_hook(self._strike)

    def _strike(self, *_):
        step = self.trainer.step
        if step in self._faults and not (struck := Path(f"struck_{step}")).exists():
            struck.write_text(str(time.time()), encoding="ascii")
            self._faults[step]()


class EachStep(Callback):
    """With it, a replica whose data has ended still runs the passes of its steps."""

    def on_step(self):
        pass
