"""Rank 0 of replica 0 plays one of the ``SCENES``, and writes counts.json.

The device has the memory of ``monarch.target_gpu``. Windows have 2 steps, because each step counts the same, and a
checkpoint follows each. Copies follow each step, as at the start of any run. In the synchronous mode, the outer step is
what follows the backward pass. Kernels are counted only for the exchange.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import os
import pickle
import sys
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import monarch_titan.host.preload  # noqa: F401 (before anything of TorchTitan)

# isort: split
import torch

from monarch_titan.config.kept_options import keep_options
from monarch_titan.config.loader import load
from monarch_titan.control.events import FallbackUsed
from monarch_titan.control.recovery_sources import NextQuorum, RecoverySources
from monarch_titan.estimate import overheads
from monarch_titan.estimate.host import usual_free_bytes
from monarch_titan.estimate.job_fit import measure
from monarch_titan.estimate.throughput import capacity
from monarch_titan.quorum.state_server import MANAGER, StateServer
from monarch_titan.rank.context import ReplicaAssignment
from monarch_titan.rank.state_parts import StateScope
from monarch_titan.rank.tensors import local
from monarch_titan.snapshots.serialization import Snapshot
from monarch_titan.synchronous.overlap import OverlappedAllReduce
from monarch_titan.titan import compat, installed
from monarch_titan.training.loop import TrainLoop
from monarch_titan.training.recovery.in_memory_checkpoints import InMemoryCheckpoints
from monarch_titan.training.saving.background import BackgroundSaves
from monarch_titan.training.trainer import rank_of
from tests.simulators.accelerator import device
from tests.simulators.accelerator.group import HollowGroup
from tests.simulators.rehearsal import stand_ins
from tests.simulators.rehearsal.host import Host, described, received
from tests.simulators.rehearsal.kernels import KernelCount
from tests.support.stores import context_of

OPTIONS = (
    *("data=local_text", "hf_assets_path=byte_tokenizer", "dump_folder=run", "metrics.enable_tensorboard=false"),
    *("compile.enable=false", "debug.moe_force_load_balance=true", "debug.seed=0", "comm.trace_buf_size=0"),
    *("fault_tolerance.sync_steps=2", "checkpoint.interval=2"),
    "monarch.recovery.copy_interval=1",  # by default, the few steps of a rehearsal can end before the first copy
    "monarch.missed_steps=drop",  # the peers are absent, and the scenes count on a checkpoint after each window
)

PEERS_STATE = "peer.pickle"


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


def play(trainer, scene):
    """Train one step for each ``yield`` of a generator, which continues before the next step."""
    step = trainer.train_step

    def step_unless_enough(data):
        if next(scene, Enough) is Enough:
            raise Enough
        step(data)

    trainer.train_step = step_unless_enough
    with contextlib.suppress(Enough):
        trainer.train()


def plain_trainer(config):
    installed.trainer().prepare(config)
    if installed.version() == "v3":
        config.checkpoint.enable = False
    else:
        config.checkpointer = None
    return compat.plain_trainer(config)


def member(config, parts, events, returns):
    history = {"attempt": 1, "sources": RecoverySources((NextQuorum(),))} if returns else {}
    folder = os.path.abspath("run/replica_0")
    context = context_of(lighthouse="nowhere", dump_folder=folder, report=events.append, **history)
    (place := ReplicaAssignment(context.progress)).give(context)
    trainer = config.build(place=place)
    writer = rank_of(trainer).manager.server.writer
    exchange = "after_backward" if config.fault_tolerance.semi_sync_method == "none" else "_outer_steps"
    count_kernels(TrainLoop, exchange)
    count_kernels(OverlappedAllReduce, "_on_gradient")
    parts.watch("outer step", TrainLoop, exchange, when=lambda loop, *_: loop.sync.window_is_over)
    parts.watch("copy", InMemoryCheckpoints, "between_steps", writer.finish)
    parts.watch("checkpoint", BackgroundSaves, "start", lambda: trainer.checkpointer.maybe_wait_for_saving(600))
    return trainer


def serve(trainer):
    """Take the snapshot for a peer that heals in a quorum, and hold it."""
    loop = rank_of(trainer).membership
    parts = loop.recovery._table.save(StateScope.QUORUM) | {
        MANAGER: rank_of(trainer).manager.state_dict(),
        "held": False,
    }
    snapshot = Snapshot(parts, loop.sync._stand_ins())
    return loop.writer.start(snapshot).result(), snapshot


def heal(trainer, description):
    loop = rank_of(trainer).membership
    loop.writer.finish()
    with received(loop.writer.slots, description) as state:
        loop.recovery._table.load(StateScope.QUORUM, state.parts)


def only_steps(trainer, parts, host, steps):
    yield from range(steps)


def steps_and_healing(trainer, parts, host, steps):
    """After the steps, serve a peer, and heal while the gradients of the last step exist."""
    yield from range(steps)
    calls = SimpleNamespace(serve=serve, heal=heal)
    parts.watch("serving", calls, "serve")
    parts.watch("healing", calls, "heal")
    written, snapshot = calls.serve(trainer)
    description = described(written, snapshot)
    rank_of(trainer).membership.writer.slots.release(written.label)
    calls.heal(trainer, description)


def slow_readers(trainer, parts, host, steps):
    """Three windows. A checkpoint is written until after the second outer step, and a peer reads until the third.

    Beside copies, the checkpoint lasts until the third too, and the one between is left out.
    """
    slots, held = rank_of(trainer).membership.writer.slots, []
    release, start = InMemoryCheckpoints.release, BackgroundSaves.start

    def start_after_readers(saves, step, folder):
        if step == 4 and slots.keeps_copies:
            return
        while held:
            slots.release(held.pop().label)
        start(saves, step, folder)

    BackgroundSaves.start = start_after_readers
    InMemoryCheckpoints.release = lambda _, written: held.append(written)
    yield from range(3)
    InMemoryCheckpoints.release = release
    yield from range(2)
    host.note_peak("checkpoint")
    written, snapshot = serve(trainer)
    held.append(written)
    Path(PEERS_STATE).write_bytes(pickle.dumps(description := described(written, snapshot)))
    del written, snapshot
    yield
    host.note_peak("serving")
    heal(trainer, description)
    host.note_peak("healing")


def returning(trainer, parts, host, steps):
    """A new process heals in a quorum from the state that ``slow_readers`` has left, and takes that outer step."""
    host.note_peak("returning")
    yield from ()


SCENES = {each.__name__: each for each in (only_steps, steps_and_healing, slow_readers, returning)}


def estimated(config, host):
    estimate = measure(config, host)
    exchange = overheads.exchange_with_host_traffic(config, estimate.worst)
    memory = estimate.worst.memory
    sizes = {"changing": memory.changing, "snapshot": memory.snapshot, "slots": memory.slots, "items": memory.items}
    sizes |= {"written": overheads.checkpoint_bytes(config, estimate), "peak": memory.total}
    sizes |= {"kernels": exchange.kernels, "streamed": exchange.streamed}
    sizes |= {"host_peak": estimate.host.peak, "host_has_copies": estimate.host.has_copies}
    sizes["host_warnings"] = [each for each in (estimate.shortage(), estimate.host.shortage()) if each]
    sizes["orthogonalizing"] = dataclasses.asdict(estimate.worst.orthogonalizing)
    return sizes | {"collectives": exchange.collectives, "sent": exchange.sent, "traffic": exchange.traffic}


def main(recipe, options, plain, layers, steps, scene, host_bytes):
    config, parts, written, events = load(recipe, *OPTIONS, *options), Parts(), [], []
    model, monarch = installed.titan_options(config).model, config.monarch
    model.layers = model.layers[: layers or None]
    keep_options(config)
    host_bytes = host_bytes or usual_free_bytes(config)
    returns = scene == "returning"
    counts = {} if plain or returns else {"estimate": estimated(config, host_bytes)}
    ranks = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": str(monarch.ranks_per_replica)}
    os.environ.update(ranks, MASTER_ADDR="127.0.0.1", MASTER_PORT="1", XDG_RUNTIME_DIR=os.getcwd())
    host = Host(host_bytes, monarch.procs_per_host)
    device.MEMORY = counts["capacity"] = capacity(monarch.target_gpu)
    StateServer.order = lambda server, *_: received(server.writer.slots, pickle.loads(Path(PEERS_STATE).read_bytes()))
    with stand_ins.all_of(monarch.num_replicas, monarch.ranks_per_replica, written):
        trainer = plain_trainer(config) if plain else member(config, parts, events, returns)
        parts.watch("step", trainer, "train_step")
        play(trainer, SCENES[scene](trainer, parts, host, steps))
    if scene in ("only_steps", "steps_and_healing"):
        host.note_peak("all")
    if not plain:
        shards = [local(each) for part in trainer.model_parts for each in part.parameters()]
        counts |= {"parameters": sum(map(torch.numel, shards)), "tensors": len(shards), "written": sum(written)}
        counts["monitor"] = HollowGroup.monitors[0]
        counts["slots"] = sum(os.fstat(file.descriptor).st_size for file in host.store._files.values())
        counts["warnings"] = [each.reason for each in events if isinstance(each, FallbackUsed)]
    counts |= {"parts": parts.counts, "peak": parts.peak, "host": host.peaks, "host_bytes": host.size}
    torch.save(torch.tensor(torch.ops.sim.take_allocator_calls()), "calls.pt")
    Path("counts.json").write_text(json.dumps(counts), encoding="utf-8")


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
    os._exit(0)  # the trainer has not finished, and its threads would wait
