"""Checks on a CPU what the replay of a CUDA graph needs."""

import inspect
import sys
from pathlib import Path

import monarch_titan
from monarch_titan.rank.tensors import local
from monarch_titan.titan.stepping import cpu
from monarch_titan.titan.v4 import compat
from monarch_titan.titan.v4 import cpu as attention
from monarch_titan.training.callbacks import Callback

PACKAGE = str(Path(monarch_titan.__file__).parent)
ONLY_ON_A_CPU = {
    cpu.__file__,
    attention.__file__,
    inspect.getfile(compat.is_traced),
    monarch_titan.titan.compat.__file__,
}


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
        sys.setprofile(lambda frame, *_: called.add(frame.f_code))
        try:
            result = self._passes(*arguments)
        finally:
            sys.setprofile(None)
        ours = {code for code in called if code.co_filename.startswith(PACKAGE)}
        assert ours and not (others := [code for code in ours if code.co_filename not in ONLY_ON_A_CPU]), others
        return result
