"""The job of ``tests.bench.state``: a Llama of the width ``WIDTH``. It also runs with 0.1.0, outside this checkout."""

from __future__ import annotations

import fcntl
import os
import stat
import time
from pathlib import Path

import torch

from monarch_titan.config_registry import llama3_debug_diloco
from tests.integration.tiny import shrink


def llama3():
    config = llama3_debug_diloco()
    shrink(config.model_spec.model, layers=10, dim=int(os.environ["WIDTH"]), heads=8)
    config.torchtitan.module, config.torchtitan.config = __name__, "llama3"
    config.training.steps, config.training.seq_len, config.training.local_batch_size = 12, 32, 1
    config.fault_tolerance.sync_steps, config.monarch.procs_per_host, config.metrics.log_freq = 4, 1, 1
    config.monarch.recovery.hang_timeout_seconds, config.activation_checkpoint = 60, None
    config.hf_assets_path = Place(config.hf_assets_path)
    return config


class Place(str):
    """A text that instruments the process that unpickles it. A callback or a subclass would change the trainer."""

    def __reduce__(self):
        return instrumented, (str(self),)


def instrumented(text):
    if "RANK" in os.environ:
        from monarch_titan.training.trainer import MonarchTrainer

        MonarchTrainer.train = _noting(MonarchTrainer.train)
        if rate := float(os.environ["DISK_RATE"]):
            os.fsync = _slow(os.fsync, rate)
    return text


def _note(name, value):
    Path(f"{name}_{os.getpid()}").write_text(str(value), encoding="ascii")


def _noting(train):
    """Note the parameters, and the time in ``save`` plus the next step's wait before its optimizer, for step 8."""

    def noting(trainer):
        _note("parameters", sum(map(torch.numel, trainer.model_parts[0].parameters())))
        save, hooks, pauses = trainer.checkpointer.save, trainer._port_hooks, []

        def timed(call, step):
            def run(*arguments, **keywords):
                begin = time.monotonic()
                call(*arguments, **keywords)
                pauses.extend([time.monotonic() - begin] if trainer.step == step else [])
                _note("pause", sum(pauses))

            return run

        trainer.checkpointer.save = timed(save, 8)
        object.__setattr__(hooks, "on_gradients", timed(hooks.on_gradients, 9))
        train(trainer)

    return noting


def _slow(fsync, rate):
    synced = {}

    def slow(descriptor):
        status = os.fstat(descriptor)
        if stat.S_ISREG(status.st_mode) and "step-8/" in os.readlink(f"/proc/self/fd/{descriptor}"):
            with open("disk", "a", encoding="ascii") as disk:
                fcntl.flock(disk, fcntl.LOCK_EX)
                time.sleep(max(0, status.st_size - synced.get(status.st_ino, 0)) / rate)
            synced[status.st_ino] = status.st_size
        fsync(descriptor)

    return slow
