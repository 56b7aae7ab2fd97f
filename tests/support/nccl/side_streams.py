"""Tests of what waits for what. Each runs in a process with the stand-in, and holds up a stream."""

from __future__ import annotations

import contextlib
import ctypes
import os
import tempfile
import threading
import time
from datetime import timedelta
from unittest import mock

import torch

from monarch_titan import upstream
from monarch_titan.gpu_check.nccl import new_store
from monarch_titan.host.services import HostServer
from monarch_titan.options.sections import Monarch
from monarch_titan.quorum import sum_check
from monarch_titan.rank.process_groups import AbortableNCCL, QuorumPeers
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.tensors import mark_stream, on_side_stream, queue_on_side_stream
from monarch_titan.runtime import tasks
from monarch_titan.snapshots import memory_file
from monarch_titan.snapshots.serialization import Snapshot
from monarch_titan.snapshots.store import SnapshotLabel, SnapshotStore
from monarch_titan.synchronous import buckets
from tests.support.nccl.peers import OVERLAPPED, start_default_group
from tests.support.nccl.sums import LAYER_NUMEL, MODEL_NUMEL, Manager, Steps
from tests.support.stores import context_of

LIBC = ctypes.CDLL(None)


def _launch(function, argument):
    stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
    ctypes.CDLL("libcuda.so.1").cudaLaunchHostFunc(stream, function, argument)


@contextlib.contextmanager
def _held(queue=lambda call: call()):
    """Stop the stream on which ``queue`` runs a call."""
    semaphore = ctypes.create_string_buffer(64)
    LIBC.sem_init(semaphore, 0, 0)
    queue(lambda: _launch(LIBC.sem_wait, semaphore))
    try:
        yield
    finally:
        LIBC.sem_post(semaphore)
        torch.cuda.synchronize()


def _bytes_in_use():
    """Include the freed blocks that wait for a stream."""
    return torch.cuda.memory_stats()["active_bytes.all.current"]


def _connected():
    store = new_store()
    group = AbortableNCCL(timedelta(seconds=30), QuorumPeers())
    group.configure(f"{store.host}:{store.port}/1", "test", 0, 1)
    return group, store


def _describe_without_waiting(values, *_, **__):
    """Unlike a GPU, the stand-in waits for a stream before it computes on it."""
    return values.new_zeros(sum_check.size(len(values)))


def backward_pass_ends_before_any_sum_and_keeps_only_the_buckets():
    buckets.MIN_NUMEL = LAYER_NUMEL
    start_default_group()
    group, _ = _connected()
    manager = Manager(group, 1)
    values = torch.ones(MODEL_NUMEL, device="cuda")
    cases = [(Steps(), float8) for float8 in OVERLAPPED.values()]
    for steps, float8 in cases:
        before = _bytes_in_use()
        assert steps.sum(manager, float8, values) is not None
        with _held(queue_on_side_stream), mock.patch.object(sum_check, "describe", _describe_without_waiting):
            steps.backward(manager, float8, values)
            torch.cuda.current_stream().synchronize()
            grown = (_bytes_in_use() - before) / values.nbytes
            assert 1.5 < grown < 2.1, f"the gradients and their buckets, got {grown:.2f}"
            assert [thread.name for thread in threading.enumerate()].count("NCCL watch") == 1
        assert manager.exchanged()


def timeout_does_not_count_the_time_in_the_queue():
    group, _ = _connected()
    group._communicator._timeout = timedelta(seconds=0.5)
    with _held():
        for _ in range(60):
            group.run(lambda _: _launch(LIBC.usleep, 12_000))
        time.sleep(0.7)
    assert group.errored() is None
    group.run(lambda _: _launch(LIBC.usleep, 1_000_000))
    assert "no result within" in str(group.errored())


def call_waits_only_for_the_work_before_it():
    first = on_side_stream(lambda: None)
    with _held():
        second = on_side_stream(lambda: None)
        tasks.start(first).result(10)
        later = tasks.start(second)
        time.sleep(0.1)
        assert not later.done()
    later.result(10)


def snapshot_does_not_wait_for_a_sum():
    with _held(queue_on_side_stream):
        tasks.start(on_side_stream(lambda: None, "snapshots")).result(10)


@contextlib.contextmanager
def _host_store():
    with tempfile.TemporaryDirectory(dir="/tmp") as os.environ["XDG_RUNTIME_DIR"]:  # socket paths must be short
        HostServer(os.environ["XDG_RUNTIME_DIR"], SnapshotStore(shared=False))
        yield


def _label(step):
    return SnapshotLabel(step, 0, "", "writer", step % 2)


def update_waits_for_a_snapshot_on_the_stream_while_the_host_goes_on():
    memory_file.SEGMENT_BYTES, memory_file.PIECE_BYTES = 2**14, 3000
    weights = [torch.full((2**11,), float(number), device="cuda") for number in range(4)]
    write = memory_file.WriterMemory.write

    def slow_write(memory, offset, tensor):
        write(memory, offset, tensor)
        if tensor.data_ptr() == weights[-1].data_ptr():
            _launch(LIBC.usleep, 2_000_000)

    with _host_store(), mock.patch.object(memory_file.WriterMemory, "write", slow_write):
        writer = SnapshotWriter(context := context_of(), Monarch())
        with context.progress.step():  # the first is not measured
            writer.before_update()
        delays = []
        for step, forward in enumerate([3, 0]):
            written = writer.start(Snapshot({"weights": weights}), _label(step))
            with context.progress.step(mark_stream):
                _launch(LIBC.usleep, forward * 10**6)
                writer.before_update()
            assert not written.done(), "the host stays ahead, and only the stream waits"
            torch.cuda.synchronize()
            written = written.result(60)
            delays.append(context.progress.take_durations()[-1] - forward)
        assert delays[0] < 0.5 and 1.0 < delays[1] < 3.0, delays
        stored = [written.memory.tensor(block) for block in written.blocks]
        assert [each.view(torch.float32).unique() for each in stored] == [0, 1, 2, 3]
        assert all(each.is_pinned() for each in stored)


def snapshots_pin_each_slot_once_and_never_during_a_step():
    pin, phases, state = upstream.pin_memory, [], {"weight": torch.ones(2**11, device="cuda")}

    def slow_pin(*arguments):
        time.sleep(0.3)
        phases.append(context.progress.heartbeat().phase.name)
        return pin(*arguments)

    def snapshot_and_step(label=None):
        writer.before_update()
        written = writer.start(Snapshot(state), label)
        with context.progress.step():
            return written.result(60).grew

    with _host_store(), mock.patch.object(upstream, "pin_memory", slow_pin):
        for attempt in range(2):  # the second finds the memory of the first, and has to pin it again
            writer = SnapshotWriter(context := context_of(), Monarch())
            assert [snapshot_and_step(_label(step)) for step in range(3)] == [True, True, False]
            assert phases == ["PAUSE"] * 2 * (1 + attempt)
        writer.slots.keeps_copies = False
        writer.slots.release()
        assert snapshot_and_step() and phases[4:] == ["PAUSE"], "for a checkpoint or a peer, without copies"


CASES = [
    update_waits_for_a_snapshot_on_the_stream_while_the_host_goes_on,
    snapshots_pin_each_slot_once_and_never_during_a_step,
    backward_pass_ends_before_any_sum_and_keeps_only_the_buckets,
    timeout_does_not_count_the_time_in_the_queue,
    call_waits_only_for_the_work_before_it,
    snapshot_does_not_wait_for_a_sum,
]
