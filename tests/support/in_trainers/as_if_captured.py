"""Checks on a CPU what the replay of a CUDA graph needs."""

import sys
from pathlib import Path

import monarch_titan
from monarch_titan.rank.tensors import local
from monarch_titan.training.callback import Callback

PACKAGE = Path(monarch_titan.__file__).parent
ALLOWED = {"titan/stepping/cpu.py", "titan/v4/cpu.py", "titan/v4/compat.py", "titan/compat.py", "runtime/file_io.py"}
"""The replacements for a GPU and its kernels, and the stream to which torch writes its warnings."""


class AsIfCaptured(Callback):
    """Fails if the passes call this package, or find a parameter or a buffer at another address than at the start."""

    def on_setup(self):
        self._addresses = self._present_addresses()
        self._passes = self.trainer.engine._run_forward_backward
        self.trainer.engine._run_forward_backward = self._checked_passes

    def _present_addresses(self):
        (model,) = self.trainer.model_parts
        return {name: local(each).data_ptr() for name, each in (*model.named_parameters(), *model.named_buffers())}

    def _checked_passes(self, *arguments):
        assert self._present_addresses() == self._addresses
        called = set()
        sys.setprofile(lambda frame, *_: called.add(frame.f_code.co_filename))
        try:
            result = self._passes(*arguments)
        finally:
            sys.setprofile(None)
        ours = {str(path.relative_to(PACKAGE)) for path in map(Path, called) if path.is_relative_to(PACKAGE)}
        assert ours and ours <= ALLOWED, ours - ALLOWED
        return result
