"""Rank 0 of replica 0 plays one of the ``SCENES``, and writes counts.json.

The device has the memory of ``monarch.target_gpu``. Windows have 2 steps, because each step counts the same, and a
checkpoint follows each.
"""

from __future__ import annotations

import contextlib
import json
import os
import pickle
import sys
from pathlib import Path

import monarch_titan.host.preload  # noqa: F401 (before anything of TorchTitan)

# isort: split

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
from monarch_titan.titan import installed
from monarch_titan.training.recovery.in_memory_checkpoints import InMemoryCheckpoints
from monarch_titan.training.saving.background import BackgroundSaves
from monarch_titan.training.trainer import rank_of
from tests.simulators.rehearsal import device, stand_ins
from tests.simulators.rehearsal.host import Host, described, received
from tests.support.stores import context_of

OPTIONS = (
    *("data=local_text", "hf_assets_path=byte_tokenizer", "dump_folder=run", "metrics.enable_tensorboard=false"),
    *("compile.enable=false", "debug.moe_force_load_balance=true", "debug.seed=0", "comm.trace_buf_size=0"),
    *("fault_tolerance.sync_steps=2", "checkpoint.interval=2"),
    "monarch.missed_steps=drop",  # the peers are absent, and the scenes count on a checkpoint after each window
)

PEERS_STATE = "peer.pickle"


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


def member(config, events, returns):
    history = {"attempt": 1, "sources": RecoverySources((NextQuorum(),))} if returns else {}
    folder = os.path.abspath("run/replica_0")
    context = context_of(lighthouse="nowhere", dump_folder=folder, report=events.append, **history)
    (place := ReplicaAssignment(context.progress)).give(context)
    trainer = config.build(place=place)
    finish_with(InMemoryCheckpoints, "between_steps", rank_of(trainer).manager.server.writer.finish)
    finish_with(BackgroundSaves, "start", lambda: trainer.checkpointer.maybe_wait_for_saving(600))
    return trainer


def finish_with(owner, method, finish):
    """Have a method wait for its background work, so that the peaks do not depend on the threads' speed."""
    call = getattr(owner, method)

    def finished(*arguments, **keywords):
        result = call(*arguments, **keywords)
        finish()
        return result

    setattr(owner, method, finished)


def serve(trainer):
    """Take the snapshot for a peer that heals in a quorum, and hold it."""
    loop = rank_of(trainer).loop
    parts = loop.recovery._table.save(StateScope.QUORUM) | {
        MANAGER: rank_of(trainer).manager.state_dict(),
        "held": False,
    }
    snapshot = Snapshot(parts, loop.sync._stand_ins())
    return loop.writer.start(snapshot).result(), snapshot


def heal(trainer, description):
    loop = rank_of(trainer).loop
    loop.writer.finish()
    with received(loop.writer.slots, description) as state:
        loop.recovery._table.load(StateScope.QUORUM, state.parts)


def steps_and_healing(trainer, host):
    """After an outer step, serve a peer, and heal while the gradients of the last step exist."""
    yield from range(3)
    written, snapshot = serve(trainer)
    description = described(written, snapshot)
    rank_of(trainer).loop.writer.slots.release(written.label)
    heal(trainer, description)
    host.note_peak("all")


def slow_readers(trainer, host):
    """Three windows. A checkpoint is written until after the second outer step, and a peer reads until the third.

    Beside copies, the checkpoint lasts until the third too, and the one between is left out.
    """
    slots, held = rank_of(trainer).loop.writer.slots, []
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


def returning(trainer, host):
    """A new process heals in a quorum from the state that ``slow_readers`` has left, and takes that outer step."""
    host.note_peak("returning")
    yield from ()


SCENES = {each.__name__: each for each in (steps_and_healing, slow_readers, returning)}


def estimated(config, host):
    estimate = measure(config, host)
    memory = estimate.worst.memory
    return {
        "peak": memory.total,
        "changing": memory.changing,
        "slots": memory.slots,
        "written": overheads.checkpoint_bytes(config, estimate),
        "host_peak": estimate.host.peak,
        "host_warnings": [each for each in (estimate.shortage(), estimate.host.shortage()) if each],
    }


def main(recipe, options, layers, scene, host_bytes):
    config, written, events = load(recipe, *OPTIONS, *options), [], []
    model, monarch = installed.titan_options(config).model, config.monarch
    model.layers = model.layers[: layers or None]
    keep_options(config)
    host_bytes = host_bytes or usual_free_bytes(config)
    returns = scene == "returning"
    counts = {} if returns else {"estimate": estimated(config, host_bytes)}
    ranks = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": str(monarch.ranks_per_replica)}
    os.environ.update(ranks, MASTER_ADDR="127.0.0.1", MASTER_PORT="1", XDG_RUNTIME_DIR=os.getcwd())
    host = Host(host_bytes, monarch.procs_per_host)
    device.MEMORY = capacity(monarch.target_gpu)
    StateServer.order = lambda server, *_: received(server.writer.slots, pickle.loads(Path(PEERS_STATE).read_bytes()))
    with stand_ins.all_of(monarch.num_replicas, monarch.ranks_per_replica, written):
        trainer = member(config, events, returns)
        play(trainer, SCENES[scene](trainer, host))
    counts["parameters"] = sum(local(each).numel() for part in trainer.model_parts for each in part.parameters())
    counts["slots"] = sum(os.fstat(file.descriptor).st_size for file in host.store._files.values())
    counts["warnings"] = [each.reason for each in events if isinstance(each, FallbackUsed)]
    counts |= {
        "peak": max([device.max_memory_allocated(), *device.earlier_peaks]),
        "host": host.peaks,
        "written": sum(written),
    }
    Path("counts.json").write_text(json.dumps(counts), encoding="utf-8")


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
    os._exit(0)  # the trainer has not finished, and its threads would wait
