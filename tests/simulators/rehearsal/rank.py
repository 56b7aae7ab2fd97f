"""Rank 0 of replica 0 takes three steps, with an outer step and a checkpoint after the second, and writes counts.json.

After the third step, it serves a peer and heals from that state. The device has the memory of ``monarch.target_gpu``.
Windows have 2 steps, because each step counts the same. Copies follow each step, as at the start of any run.
In the synchronous mode, the outer step is what follows the backward pass. Kernels are counted only for the exchange.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import os
import sys
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import monarch_titan.host.preload  # noqa: F401 (before anything of TorchTitan)

# isort: split
import torch

from monarch_titan import titan
from monarch_titan.config.kept_defaults import keep_defaults
from monarch_titan.config.loader import load
from monarch_titan.estimate import overheads
from monarch_titan.estimate.job import measure
from monarch_titan.estimate.throughput import capacity
from monarch_titan.host.services import HostServer
from monarch_titan.snapshots.slots import Place
from monarch_titan.snapshots.snapshot import Snapshot
from monarch_titan.snapshots.store import Store
from monarch_titan.titan import compat, installed
from monarch_titan.training.checkpoints.background import BackgroundSaves
from monarch_titan.training.context import Assignment
from monarch_titan.training.loop import Loop
from monarch_titan.training.state.copies import Copies
from monarch_titan.training.state.parts import Use
from monarch_titan.training.sync.synchronous.overlap import Overlap
from monarch_titan.training.tensors import local
from tests.simulators.accelerator import device
from tests.simulators.accelerator.group import HollowGroup
from tests.simulators.rehearsal import stand_ins
from tests.simulators.rehearsal.kernels import KernelCount
from tests.support.stores import context_of

OPTIONS = (
    *("data=local_text", "hf_assets_path=byte_tokenizer", "dump_folder=run", "metrics.enable_tensorboard=false"),
    *("compile.enable=false", "debug.moe_force_load_balance=true", "debug.seed=0", "comm.trace_buf_size=0"),
    *("fault_tolerance.sync_steps=2", "checkpoint.interval=2"),
)


class Parts:
    """The counts of the last call of some methods. A call within another one counts only for itself."""

    def __init__(self):
        self.counts, self._open = {}, []
        self.peak = 0
        """That of the whole rehearsal."""

    def watch(self, name, owner, method, finish=lambda: None, when=lambda *_: True):
        """``finish`` waits for the background work of the method, which counts for all but the seconds."""
        call = getattr(owner, method)

        @functools.wraps(call)
        def counted(*arguments, **keywords):
            if not when(*arguments):
                return call(*arguments, **keywords)
            self._note_peak()
            self._open.append(inner := Counter())
            before = self._totals()
            result = call(*arguments, **keywords)
            seconds = time.perf_counter()
            finish()
            self._note_peak()
            self._open.pop()
            whole = {key: value - before[key] for key, value in (self._totals() | {"seconds": seconds}).items()}
            self.counts[name] = {key: value - inner[key] for key, value in whole.items()} | {"peak": inner["peak"]}
            if self._open:
                self._open[-1].update(whole)
            return result

        setattr(owner, method, counted)

    def _note_peak(self):
        if self._open:
            self._open[-1]["peak"] = max(self._open[-1]["peak"], torch.ops.sim.most_memory())
        self.peak = max(self.peak, torch.ops.sim.most_memory())
        device.earlier_peaks.append(torch.ops.sim.most_memory())
        torch.ops.sim.forget_most_memory()

    def _totals(self):
        waits, to_host = torch.ops.sim.waits_and_bytes_to_host()
        own = {
            "waits": waits,
            "to_host": to_host,
            "from_host": torch.ops.sim.bytes_from_host(),
            "seconds": time.perf_counter(),
        }
        return HollowGroup.totals | KernelCount.totals | own


def count_kernels(owner, method):
    call = getattr(owner, method)

    def counted(*arguments, **keywords):
        with KernelCount():
            return call(*arguments, **keywords)

    setattr(owner, method, counted)


class Enough(BaseException):
    """Ends the loop before its next step."""


def stop_after(trainer, steps, then):
    step, taken = trainer.train_step, []

    def step_unless_enough(data):
        if len(taken) == steps:
            then()
            raise Enough
        taken.append(step(data))

    trainer.train_step = step_unless_enough


def plain_trainer(config):
    titan.prepare(config)
    if titan.version() == "v3":
        config.checkpoint.enable = False
    else:
        config.checkpointer = None
    return compat.plain_trainer(config)


def member(config, parts):
    context = context_of(lighthouse="nowhere", dump_folder=os.path.abspath("run/replica_0"))
    (place := Assignment(context.progress)).give(context)
    trainer = config.build(place=place)
    writer = trainer.manager.server.writer
    exchange = "after_backward" if config.fault_tolerance.semi_sync_method == "none" else "_outer_steps"
    count_kernels(Loop, exchange)
    count_kernels(Overlap, "_on_gradient")
    parts.watch("outer step", Loop, exchange, when=lambda loop, *_: loop.sync.window_is_over)
    parts.watch("copy", Copies, "between_steps", writer.finish)
    parts.watch("checkpoint", BackgroundSaves, "start", lambda: trainer.checkpointer.maybe_wait_for_saving(600))
    return trainer


def serve_and_heal(trainer, parts):
    """Send the state as in a quorum, and load it while the gradients of the last step exist."""
    manager, loop = trainer.manager, trainer.membership
    table, writer = loop.recovery._table, loop.writer
    writer.finish()

    def serve():
        return writer.start(Snapshot(table.save(Use.QUORUM), loop.sync._stand_ins())).result()

    def heal(label):
        with writer.slots.read(Place(store=writer.slots.store, replica=manager.context.replica, label=label)) as state:
            table.load(Use.QUORUM, state.parts)

    calls = SimpleNamespace(serve=serve, heal=heal)
    parts.watch("serving", calls, "serve")
    parts.watch("healing", calls, "heal")
    calls.heal(calls.serve().label)


def estimated(config):
    estimate = measure(config)
    exchange = overheads.exchange_with_host_traffic(config, estimate.worst)
    memory = estimate.worst.memory
    sizes = {"changing": memory.changing, "snapshot": memory.snapshot, "slots": memory.slots, "items": memory.items}
    sizes |= {"written": overheads.checkpoint_bytes(config, estimate), "peak": memory.total}
    sizes |= {"kernels": exchange.kernels, "streamed": exchange.streamed}
    sizes["orthogonalizing"] = dataclasses.asdict(estimate.worst.orthogonalizing)
    return sizes | {"collectives": exchange.collectives, "sent": exchange.sent, "traffic": exchange.traffic}


def main(recipe, options, plain, layers, steps):
    config, parts, written = load(recipe, *OPTIONS, *options), Parts(), []
    model, monarch = installed.titan_options(config).model, config.monarch
    model.layers = model.layers[: layers or None]
    keep_defaults(config)
    counts = {} if plain else {"estimate": estimated(config)}
    ranks = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": str(monarch.ranks_per_replica)}
    os.environ.update(ranks, MASTER_ADDR="127.0.0.1", MASTER_PORT="1", XDG_RUNTIME_DIR=os.getcwd())
    store = HostServer(os.getcwd(), Store(shared=False, available=lambda: 2**44)).store
    device.MEMORY = capacity(monarch.target_gpu)
    with stand_ins.all_of(monarch.num_replicas, monarch.ranks_per_replica, written):
        trainer = plain_trainer(config) if plain else member(config, parts)
        parts.watch("step", trainer, "train_step")
        stop_after(trainer, steps, then=lambda: plain or serve_and_heal(trainer, parts))
        with contextlib.suppress(Enough):
            trainer.train()
    if not plain:
        shards = [local(each) for part in trainer.model_parts for each in part.parameters()]
        counts |= {"parameters": sum(map(torch.numel, shards)), "tensors": len(shards), "written": sum(written)}
        counts["monitor"] = HollowGroup.monitors[0]
        counts["slots"] = sum(os.fstat(file.descriptor).st_size for file in store._files.values())
    Path("counts.json").write_text(json.dumps(counts | {"parts": parts.counts, "peak": parts.peak}), encoding="utf-8")


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
    os._exit(0)  # the trainer has not finished, and its threads would wait
