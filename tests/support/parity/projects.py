"""The module that a run names. ``PATTERNS`` in the environment chooses its project.

Its import patches torch and TorchTitan, to note each batch, loss and update. That is one more pattern.
"""

import contextlib
import hashlib
import itertools
import os
import signal
import threading

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from tests.support import titan
from tests.support.parity import kit, patterns

_passes = itertools.count(1)
_thread = threading.current_thread()
_log = getattr(titan.MetricsProcessor, titan.LOG)


def _note_batch(module, inputs):
    if isinstance(module, torch.nn.Embedding) and not inputs[0].is_meta:
        module.register_state_dict_pre_hook(_require_training_thread)
        if next(_passes) == 7:
            with contextlib.suppress(FileNotFoundError):
                os.unlink("kill")  # only one process can
                os.kill(os.getpid(), signal.SIGKILL)
        kit.note("batch", inputs[0].flatten().tolist())


def _require_training_thread(*_):
    assert threading.current_thread() is _thread, "state_dict reshards a model, also in the middle of a step"


def _note_loss(self, step, loss, *arguments, **keywords):
    kit.note("loss", [step, float(loss)])
    _log(self, step, loss, *arguments, **keywords)


def _note_weights(optimizer, *_):
    if not hasattr(optimizer, "optimizers") and "param_names" in (group := optimizer.param_groups[0]) and group["lr"]:
        weights = b"".join(weight.to_local().detach().numpy().tobytes() for weight in group["params"])
        kit.note("weights", hashlib.sha256(weights).hexdigest())


torch.nn.modules.module.register_module_forward_pre_hook(_note_batch)
register_optimizer_step_post_hook(_note_weights)
setattr(titan.MetricsProcessor, titan.LOG, _note_loss)


def project():
    config = kit.stock()
    for name in os.environ["PATTERNS"].split():
        config = getattr(patterns, name)(config)
    return config
