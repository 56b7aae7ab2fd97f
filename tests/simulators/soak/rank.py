"""A rank's process: the real trainer, which asks its cluster at each moment whether a fault is due.

The fork server imports this module, and its forks call ``main``.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import pickle
import threading
import time
from multiprocessing.connection import Client
from types import SimpleNamespace

import monarch_titan.host.preload  # noqa: F401 (the CPU device, before anything of TorchTitan)

# isort: split
import torch
import torchtitan.trainer

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.step_files import RankManifest
from monarch_titan.control.contracts import ExitPermission, LaunchSettings, ReplicaFailure, WindowLimit
from monarch_titan.control.events import SpareReady
from monarch_titan.quorum import peer_status
from monarch_titan.quorum.all_reduce import QuorumAllReduce
from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.state_parts import StateScope, StateTable
from monarch_titan.replica.rank_runner import RankRunner
from monarch_titan.snapshots.memory_file import WriterMemory
from monarch_titan.synchronous import buckets
from monarch_titan.synchronous.overlap import OverlappedAllReduce
from monarch_titan.titan import installed
from monarch_titan.training.batches.finite_data import FiniteData
from monarch_titan.training.batches.replica_data import SharedData
from monarch_titan.training.callback_runner import CallbackRunner
from monarch_titan.training.loop import TrainLoop
from monarch_titan.training.recovery import recovery, rejoin
from monarch_titan.training.saving import checkpointer, rank_files
from monarch_titan.training.trainer import rank_of
from tests.simulators.histories.reading import read
from tests.simulators.soak import mutations
from tests.simulators.soak.audit import Audit
from tests.simulators.soak.judge import Commit, End, Forward
from tests.simulators.soak.schedule import Kind, Moment
from tests.support.patches import before

CLUSTER, TOKEN = "MONARCH_TITAN_SOAK_CLUSTER", "MONARCH_TITAN_SOAK_TOKEN"
"""Variables with the socket of the cluster, and with the name under which it expects this process."""

SLOW, SLOW_SECONDS = "MONARCH_TITAN_SOAK_SLOW", 0.08
"""Variable that says whether this process is slow, and the time that each step then takes longer."""

STEP_SECONDS = 0.04
"""Added to each step, so that a returning replica can reserve a snapshot within a window."""


class Rank:
    """Connects a ``RankRunner`` with the cluster, in place of Monarch."""

    def __init__(self):
        self._rank, self._lock, self._asking = int(os.environ["RANK"]), threading.Lock(), threading.Lock()
        self._orders, self._moments = (self._connect(channel) for channel in ("orders", "moments"))
        self._config, self._lighthouse, self._spare = self._orders.recv()
        self._config = pickle.loads(self._config)
        self._run_folder = self._config.dump_folder
        self._config.dump_folder += f"/spare_{self._spare}"
        self._runner = RankRunner(self._rank, None, self.send, self._fields_of_context)
        self._place = self._runner.place_for(self._config)
        self._trainer = None
        self._buckets_sent = 0

    def _connect(self, channel):
        connection = Client(os.environ[CLUSTER])
        connection.send((os.environ[TOKEN], self._rank, channel))
        return connection

    def send(self, message):
        with self._lock:
            self._orders.send(message)

    async def serve(self):
        """Train on a thread, and follow orders until the cluster kills this process."""
        self._instrument()
        if self._spare is None:
            await self._follow(*self._orders.recv())
        elif self._rank == 0:
            threading.Thread(
                target=lambda: self._place.awaited.wait() and self.send(SpareReady(spare=self._spare))
            ).start()
        threading.Thread(target=self._train).start()
        async with asyncio.TaskGroup() as group:
            while True:
                group.create_task(self._follow(*await asyncio.to_thread(self._orders.recv)))

    async def _follow(self, number, order):
        if isinstance(order, LaunchSettings):
            self._runner.assign(order)
        else:
            if isinstance(order, ExitPermission):
                self._ask(End(read(self._trainer)))
            await self._runner.tell(order)
        self.send(number)

    def _fields_of_context(self, launch):
        return {
            "lighthouse": self._lighthouse,
            "hostname": upstream.LOOPBACK,
            "dump_folder": f"{self._run_folder}/replica_{launch.replica}",
        }

    def _train(self):
        cause = self._runner.train(self._build)
        self.send(
            cause and ReplicaFailure(cause=cause.text, kind=cause.kind, rank=self._rank, state_fault=cause.state_fault)
        )

    def _build(self):
        installed.compat().start_logging(self._config)
        logging.getLogger("monarch_titan").setLevel(logging.INFO)
        self._trainer = self._config.build(place=self._place)
        self._audit.number_pass = lambda place: self._ask(Forward(read(self._trainer), place))
        self._at(Moment.START)
        return self._trainer

    # Moments

    @property
    def _audit(self):
        return rank_of(self._trainer).callbacks._callbacks[f"{Audit.__module__}.Audit"]

    def _ask(self, question):
        with self._asking:
            self._moments.send(question)
            return self._moments.recv()

    def _at(self, moment, kinds=()):
        """Wait for the cluster, which may kill this process. ``kinds`` are further faults that it may order here."""
        kind = self._ask((moment, kinds))
        if kind is Kind.DIVERGE:
            with torch.no_grad():
                for weight in self._trainer.model_parts[0].parameters():
                    weight.mul_(1e12)
        if kind is Kind.DISK_ERROR:
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        if kind is Kind.SLOW_DISK:
            time.sleep(2 * rank_files.SHARE_WAIT_SECONDS)
        if kind is Kind.CORRUPT:
            self._audit.global_embedding.view(-1)[0] += 1.0

    def _instrument(self):
        def at(moment):
            return lambda *_: self._at(moment)

        before(StateTable, "load", lambda _, use, __: use is StateScope.OWN_COPY and self._at(Moment.RESTORE))
        before(CallbackRunner, "heal", at(Moment.LOAD))
        before(SnapshotWriter, "start", lambda _, __, label=None: label or self._at(Moment.SERVE))
        before(CallbackRunner, "begin", at(Moment.BACK))
        before(CallbackRunner, "call", lambda _, hook, *__: self._step() if hook == "on_step" else None)
        before(TrainLoop, "_train", lambda loop, *_: self._be_slow(loop))
        before(TrainLoop, "after_backward", lambda *_, **__: self._audit.damage())
        before(WriterMemory, "allocate", at(Moment.COPY))
        before(ReplicaManager, "start_quorum", at(Moment.QUORUM))
        before(QuorumAllReduce, "sum", at(Moment.EXCHANGE))
        # The buffer measures buckets at the start of its sum, and its own values in its check.
        before(SumBuffer, "sum", lambda buffer, *_, **__: buffer.buckets and self._audit.damage_sum(buffer))
        before(SumBuffer, "_is_right", lambda buffer: buffer.buckets or self._audit.damage_sum(buffer))
        before(OverlappedAllReduce, "_is_due", lambda overlap, index: self._in_backward(index))
        before(SharedData, "report_position", lambda *_: self._commit())
        for owner, name in (
            (rank_files.SharedFiles, "_write_share"),
            (rank_files.SharedFiles, "_link"),
            (RankManifest, "write"),
        ):
            before(owner, name, lambda *_: self._at(Moment.SAVE, (Kind.DISK_ERROR, Kind.SLOW_DISK)))

    def _in_backward(self, buckets_sent):
        if buckets_sent > self._buckets_sent:
            self._at(Moment.BUCKET)
        self._buckets_sent = buckets_sent

    def _be_slow(self, loop):
        """Failures are too dense here for the controller to measure many windows. So a slow rank limits itself, too."""
        if int(os.environ[SLOW]) and loop.pace.may_cut:
            time.sleep(SLOW_SECONDS)
            loop.pace._warm = True
            self._runner.context.window_limit = WindowLimit(
                rank_of(self._trainer).manager.current_step(), 4 * SLOW_SECONDS
            )

    def _step(self):
        time.sleep(STEP_SECONDS)
        loop, context = rank_of(self._trainer).loop, self._runner.context
        # Weights that diverge in the last step before an exchange or a checkpoint are beyond any recovery.
        ordinary = loop.sync.window and not (loop.clock.committed or context.idle or context.save_now)
        ordinary = ordinary and loop.sync._window.steps_to_quorum > 1 and not isinstance(loop.data, FiniteData)
        ordinary = ordinary and loop.clock.step + 2 * loop.sync.interval < loop.clock.last_step
        self._at(Moment.STEP, (Kind.DIVERGE, Kind.CORRUPT) if ordinary else ())

    def _commit(self):
        if rank_of(self._trainer).loop is not None:  # a checkpoint that is loaded reports its position, too
            sync = rank_of(self._trainer).loop.sync
            largest = self._audit.global_embedding.abs().max().item()
            self._ask(Commit(read(self._trainer), sync.digest() + sync.optimizer_digest(), largest))
            self._at(Moment.COMMIT)


def main():
    upstream.bind_to_loopback()
    mutations.apply()
    buckets.MIN_NUMEL = 1
    # Windows take a second here, not minutes.
    peer_status.MIN_REMAINING_SECONDS = rejoin.MIN_REMAINING_SECONDS = peer_status.LEAD_SECONDS = 2 * STEP_SECONDS
    rank_files.SHARE_WAIT_SECONDS, checkpointer.RETRY_SECONDS = 1.0, 0.1
    recovery.NOTICE_SECONDS = (0.0, *recovery.NOTICE_SECONDS[:3])
    # TorchTitan's rank 0 sleeps for two seconds at the end.
    torchtitan.trainer.time = SimpleNamespace(perf_counter=time.perf_counter, sleep=lambda _: None)
    asyncio.run(Rank().serve())
