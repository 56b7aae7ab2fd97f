"""Plays many histories, on all cores."""

import faulthandler
import gc
import itertools
import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace

import torch.distributed as dist

from monarch_titan.host.processes import end_with_parent
from tests.simulators.histories.history import Fault, FaultHistory
from tests.simulators.histories.play import play
from tests.simulators.histories.shrink import shrink

DEADLOCK_SECONDS = 300
"""A history that takes this long has blocked outside of the simulation, or spins. A busy machine can need 30 s."""

HISTORIES_PER_WORKER = 100
"""A worker is then replaced. Each history leaves about 5 MB behind, in cycles through PyTorch's C++ objects."""

WARM_UP = FaultHistory(options={"training.steps": 3}, faults=[Fault("kill", 2), Fault("stop", 2)])
"""It imports all that a history needs."""


def search(histories, cores, *, shrinks):
    """Yield each history with its ``Result``, its CPU seconds and its short form, in order."""
    histories = iter(histories)
    while batch := list(itertools.islice(histories, HISTORIES_PER_WORKER * len(cores))):
        yield from _search_batch(batch, cores, shrinks)


def _search_batch(histories, cores, shrinks):
    context = multiprocessing.get_context("fork")
    free = context.SimpleQueue()
    for core in cores:
        free.put(core)
    workers = ProcessPoolExecutor(len(cores), context, _begin, (free,))
    try:
        yield from workers.map(_examine, histories, itertools.repeat(shrinks))
    finally:
        workers.shutdown(cancel_futures=True)


def _begin(free):
    end_with_parent()  # a run's own handler swallows SIGTERM
    os.sched_setaffinity(0, {free.get()})  # handing the turn to a thread on another core halves the speed
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    _play(WARM_UP)


def _examine(history, shrinks):
    began = time.process_time()
    result = _play(history)
    seconds = time.process_time() - began
    short = shrink(history, next(iter(result.broken)), _play) if shrinks and result.broken else None
    return history, result, seconds, short


def _play(history):
    faulthandler.dump_traceback_later(DEADLOCK_SECONDS, exit=True)
    try:
        return replace(play(history), events=[])
    finally:
        faulthandler.cancel_dump_traceback_later()
        gc.collect()
        gc.freeze()
