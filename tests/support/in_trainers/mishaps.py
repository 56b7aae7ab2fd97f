"""A callback that brings about trouble inside a save or a transfer, where no step of the training loop could."""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from pathlib import Path

import torch.distributed.checkpoint as dcp

import monarch_titan as mt
from monarch_titan.checkpoints.folder.step_files import RankManifest
from monarch_titan.snapshots import rdma, transfer
from monarch_titan.snapshots.memory_file import WriterMemory
from monarch_titan.training.saving import rank_files
from tests.support.patches import before
from tests.support.stores import until

SAVE_STAGES = {
    "start": (rank_files.SharedFiles, "remove_old"),
    "share": (rank_files._HashingFile, "sync"),
    "link": (rank_files.SharedFiles, "_link"),
    "metadata": (dcp.FileSystemWriter, "finish"),
    "manifest": (RankManifest, "write"),
}
"""Stage -> the method before which it lies."""

FROZEN_SECONDS = 6.0


def mishap(name, **arguments):
    """Return the options of a run with one of the methods of ``Mishap``."""
    text = json.dumps(json.dumps([name, arguments]))
    return f"monarch.callbacks=['{__name__}.Mishap']", f"monarch.callback_options.Mishap.plan={text}"


def first_time(name):
    """Return True once in a whole run."""
    try:
        Path(name).mkdir()
    except FileExistsError:
        return False
    return True


class Mishap(mt.Callback):
    def __init__(self, plan):
        name, arguments = json.loads(plan)
        self.on_step = lambda: None
        if "RANK" in os.environ:
            getattr(self, name)(**arguments)

    def kills_in_saves(self):
        """Kill replica 1 at another stage of each of its saves."""

        def kill(stage):
            earlier = list(SAVE_STAGES)[: list(SAVE_STAGES).index(stage)]
            context = self.trainer.context
            due = (
                context.replica == 1 and context.rank == 0 and all(Path(f"killed_{each}").exists() for each in earlier)
            )
            if due and first_time(f"killed_{stage}"):
                os.kill(os.getpid(), signal.SIGKILL)

        for stage, place in SAVE_STAGES.items():
            before(*place, lambda *_, stage=stage: kill(stage))

    def hit_source(self, signal_name, step):
        """Fail replica 1 at a step. When a part of the next replica's state has reached it, signal that replica."""
        rdma.PIECE_BYTES = transfer.PIECE_BYTES = 2**14
        rdma.LANES = transfer.CONNECTIONS = 1
        rdma.RDMA_PIECE_SECONDS, pieces = FROZEN_SECONDS / 2, iter(range(2**30))

        def on_step():
            context = self.trainer.context
            time.sleep(0.1 * (self.trainer.step < step))  # or the rest of the window may look too short to join
            if self.trainer.step >= step and not Path("killed").exists():  # by now, each has announced its first copy
                Path(f"pid_{context.replica}").write_text(str(os.getpid()), encoding="utf-8")
                with context.progress.waiting():
                    until(lambda: len(list(Path().glob("pid_*"))) == self.trainer.config.monarch.num_replicas, 180)
            if context.replica == 1 and self.trainer.step >= step and first_time("killed"):
                raise FloatingPointError("so that its own copy is not used")
            if context.replica != 1 and Path("killed").exists() and not Path("hit").exists():
                time.sleep(1.0)

        def hit(*_):
            if self.trainer.context.replica == 1 and next(pieces) == 3 and first_time("hit"):
                os.kill(
                    source := int(
                        Path(f"pid_{2 % self.trainer.config.monarch.num_replicas}").read_text(encoding="utf-8")
                    ),
                    signal.Signals[signal_name],
                )
                if signal_name == "SIGSTOP":
                    threading.Timer(FROZEN_SECONDS, os.kill, [source, signal.SIGCONT]).start()

        self.on_step = on_step
        before(WriterMemory, "view", hit)
