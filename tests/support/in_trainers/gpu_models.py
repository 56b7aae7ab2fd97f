"""Small models that behave as on a GPU, for either TorchTitan. Only runs import this module, which patches torch."""

from __future__ import annotations

import contextlib
import importlib
import os
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch
from setproctitle import getproctitle

from monarch_titan import config_registry, upstream
from monarch_titan.diloco import outer_state
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.quorum.memory_headroom import MemoryHeadroom
from monarch_titan.titan import installed
from monarch_titan.training.callback import Callback

_patches = contextlib.ExitStack()


def _config(config, name, patch=lambda: None, layers=2):
    config.torchtitan.module, config.torchtitan.config = __name__, name
    model = installed.titan_options(config).model
    model.layers = model.layers[:layers]
    attend_as_on_cpus()
    patch()
    return config


def attend_as_on_cpus():
    """The GPUs of ``tests/simulators/cuda`` cannot run FlexAttention."""
    if "STAND_IN_GPUS" not in os.environ:
        return
    cpu = importlib.import_module(f"monarch_titan.titan.{installed.version()}.cpu")
    _patches.enter_context(mock.patch.object(cpu, "upstream", SimpleNamespace(accelerator=lambda: "stand-in")))


def small_deepseek_v3():
    """A dense layer and one of experts, for a GPU or its stand-in."""
    return _small(config_registry.deepseek_v3_debug_diloco(), "small_deepseek_v3", layers=2)


def small_llama3():
    return _small(config_registry.llama3_debug_diloco(), "small_llama3", layers=1)


def _small(config, name, layers):
    from tests.support.in_trainers.faulty import FaultyDataLoader

    config.dataloader = FaultyDataLoader.Config()
    return _config(config, name, layers=layers)


def deepseek_v3():
    """A dense layer and one of experts, with the usual dataloader."""
    return _config(config_registry.deepseek_v3_debug_diloco(), "deepseek_v3")


def _note_pins_and_quorums():
    def noting(call, name):
        def noted(*arguments, **keywords):
            with Path(f"calls_{os.getpid()}").open("a", encoding="utf-8") as file:
                print(name, file=file)
            return call(*arguments, **keywords)

        return noted

    upstream.pin_memory = noting(upstream.pin_memory, "pin")
    ReplicaManager._quorum_once = noting(ReplicaManager._quorum_once, "quorum")
    ReplicaManager.__init__ = noting(ReplicaManager.__init__, "connect")


def noting_pins():
    """Each process lists in ``calls_PID`` when it pins memory, connects to the lighthouse and joins a quorum."""
    return _config(config_registry.llama3_debug_diloco(), "noting_pins", _note_pins_and_quorums, layers=1)


def _fill_one_gpu():
    def has_room(*_):
        return f"replica {Path('full').read_text(encoding='utf-8')} " not in getproctitle()

    MemoryHeadroom.fits_now = MemoryHeadroom.is_ample_for = has_room
    outer_state.PIECE = 2**18


def one_replica_is_full():
    """The file ``full`` has the number of the replica whose GPUs have no room."""
    _fill_one_gpu()
    return _small(config_registry.llama3_debug_diloco(), "one_replica_is_full", layers=1)


class ReadsGradients(Callback):
    """Fails unless a step leaves the gradients that its optimizer has got."""

    def on_begin(self):
        self._before = None
        self.trainer.optimizers.optimizers[0].register_step_post_hook(self._note)

    def _gradients(self):
        return [each.grad.to_local().cpu() for each in self.trainer.model_parts[0].parameters()]

    def _note(self, *_):
        self._before = self._gradients()

    def on_step(self):
        if self._before is not None:  # a step that a restarted replica skips has no gradients
            assert all(map(torch.equal, self._before, self._gradients()))
        self._before = None
