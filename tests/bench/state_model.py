"""The job of ``tests.bench.state``: a Llama of the width ``WIDTH``. It also runs with 0.1.0, outside this checkout."""

from __future__ import annotations

import fcntl
import os
import stat
import threading
import time
from pathlib import Path

import torch

from monarch_titan.config_registry import llama3_debug_diloco
from monarch_titan.titan import bases
from tests.integration.tiny import shrink  # earlier checkouts define it in this module


def llama3():
    config = llama3_debug_diloco()
    shrink(getattr(config, "model_spec", config).model, layers=10, dim=int(os.environ["WIDTH"]), heads=8)
    config.torchtitan.module, config.torchtitan.config = __name__, "llama3"
    config.fault_tolerance.sync_steps, config.monarch.procs_per_host, config.metrics.log_freq = 4, 1, 1
    config.monarch.recovery.hang_timeout_seconds = 60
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
        if os.environ["WATCH"]:
            _watch()
        if rate := float(os.environ["DISK_RATE"]):
            os.fsync = _slow(os.fsync, rate)
    return text


def _note(name, value):
    Path(f"{name}_{os.getpid()}").write_text(str(value), encoding="ascii")


def _noting(train):
    """Note the parameters, and the time in ``save`` plus the next step's wait before its optimizer, for step 8."""

    def noting(trainer):
        _note("parameters", sum(map(torch.numel, trainer.model_parts[0].parameters())))
        save, pauses = trainer.checkpointer.save, []

        def timed(call, step):
            def run(*arguments, **keywords):
                begin = time.monotonic()
                call(*arguments, **keywords)
                pauses.extend([time.monotonic() - begin] if trainer.step == step else [])
                _note("pause", sum(pauses))

            return run

        trainer.checkpointer.save = timed(save, 8)
        if hooks := getattr(trainer, "_port_hooks", None):  # in the checkout of 84bb2be
            object.__setattr__(hooks, "on_gradients", timed(hooks.on_gradients, 9))
        else:
            rank = getattr(trainer, "_monarch_titan", trainer)  # since 0.4.0
            rank._on_complete_gradients = timed(rank._on_complete_gradients, 9)
        train(trainer)

    return noting


def _watch():
    """Note the longest call of each kind, and the longest gap of another thread while it is the innermost one."""
    from monarch_titan.diloco.diloco import DiLoCo
    from monarch_titan.quorum.state_server import StateServer
    from monarch_titan.rank.snapshot_writer import SnapshotWriter
    from monarch_titan.training.recovery.in_memory_checkpoints import InMemoryCheckpoints
    from monarch_titan.training.recovery.recovery import StateRecovery
    from monarch_titan.training.saving.background import BackgroundSaves

    longest, running = {}, []

    def keep(name, seconds):
        if seconds > longest.get(name, 0):
            longest[name] = seconds
            _note(name, seconds)

    def timed(owner, method, name):
        call = getattr(owner, method)

        def run(*arguments, **keywords):
            running.append(name)
            begin = time.monotonic()
            try:
                return call(*arguments, **keywords)
            finally:
                keep(f"call {name}", time.monotonic() - begin)
                running.remove(name)

        setattr(owner, method, run)

    def tick():
        while True:
            begin, during = time.monotonic(), running[-1:]
            time.sleep(0.005)
            for name in during:
                keep(f"gap {name}", time.monotonic() - begin - 0.005)

    timed(bases.Trainer, "train_step", "a step, with the writing behind it")
    timed(InMemoryCheckpoints, "between_steps", "the start of a copy")
    timed(SnapshotWriter, "before_update", "the optimizer's wait for a snapshot")
    timed(BackgroundSaves, "start", "the start of a checkpoint")
    timed(DiLoCo, "_commit", "an outer step, with the wait for the peer")
    timed(StateServer, "send_checkpoint", "serving a healer in a quorum")
    timed(StateServer, "recv_checkpoint", "receiving in a quorum")
    timed(StateRecovery, "load", "a return")
    threading.Thread(target=tick, daemon=True).start()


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
