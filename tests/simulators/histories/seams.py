"""All that the simulator replaces in the package and its libraries, beside threads and clocks."""

import contextlib
import functools
import gc
import logging
import os
import pickle
import select
import tomllib
import warnings
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist

from monarch_titan import upstream
from monarch_titan.titan import installed
from monarch_titan.titan.compat import _CpuDevice
from tests.simulators.histories.gloo import Gloo
from tests.simulators.histories.lighthouse import Manager
from tests.simulators.histories.network import Poll

ONE_RANK = {
    "RANK": "0",
    "LOCAL_RANK": "0",
    "WORLD_SIZE": "1",
    "MASTER_ADDR": upstream.LOOPBACK,
    "MASTER_PORT": "1",
    "GLOO_SOCKET_IFNAME": upstream.LOOPBACK_INTERFACE,
}

CPU_MODULES = {
    "v3": ("tools.utils", "components.metrics", "distributed.utils", "distributed.parallel_dims"),
    "v4": ("tools.utils", "observability.metrics", "distributed.utils", "distributed.parallelism_context"),
}
"""The modules of TorchTitan that have asked for the device. Another test may have imported them without ours."""


def _patched(replacements):
    stack = contextlib.ExitStack()
    for name, replacement in replacements.items():
        stack.enter_context(mock.patch(name, replacement))
    return stack


def network_of(cluster):
    """Connect the package to a cluster's models of sockets, Gloo, TorchFT's servers and the disk."""
    network = cluster.network
    sockets = network.socket_module()
    return _patched(
        {
            "monarch_titan.snapshots.connection.socket": sockets,
            "monarch_titan.host.services.socket": sockets,
            "monarch_titan.quorum.state_server.select": SimpleNamespace(poll=Poll, POLLIN=select.POLLIN),
            "torchft.ProcessGroupGloo": functools.partial(Gloo, network),
            "torchft.manager.ManagerServer": functools.partial(Manager, network),
            "torchft.manager.ManagerClient": lambda name, **_: network.managers[name],
            "os.fsync": lambda _: cluster.at_moment("disk"),
            "time.thread_time": lambda: cluster.timing.copy,  # a thread asks at the end of its copy
        }
    )


def full_gpus():
    """Sum gradients in place, and pass an outer state in host memory one tensor at a time. Each tensor is a bucket."""
    return _patched(
        {
            "monarch_titan.quorum.memory_headroom.MemoryHeadroom.allows_overlap": lambda *_: False,
            "monarch_titan.quorum.memory_headroom.MemoryHeadroom.fits_now": lambda *_: False,
            "monarch_titan.synchronous.buckets._layers": lambda _, parameters: [
                [index] for index in range(len(parameters))
            ],
            "monarch_titan.synchronous.buckets.MIN_NUMEL": 1,
            "monarch_titan.diloco.outer_state.PIECE": 100,
        }
    )


@contextlib.contextmanager
def shared_process():
    """Let the trainers of many replicas live in this process. It must have a process group of one rank."""
    replacements = {
        "torchft.manager.TCPStore": lambda **_: dist.HashStore(),
        "torchft.manager.future_timeout": lambda future, _timeout: future,
        "monarch_titan.upstream.replica_store": dist.HashStore,
        "torch.distributed.new_group": lambda *_, **__: dist.group.WORLD,
        "torchtitan.tools.utils.get_peak_flops": lambda _name: 1.0,
        "os.fsync": lambda _: None,
    }
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, ONE_RANK))
        stack.enter_context(mock.patch("torch.distributed.set_timeout", create=True, new=lambda *_, **__: None))
        stack.enter_context(_patched(replacements | _without_delays()))
        for module in CPU_MODULES[installed.version()]:
            stack.enter_context(mock.patch(f"torchtitan.{module}.device_type", "cpu", create=True))
            stack.enter_context(mock.patch(f"torchtitan.{module}.device_module", _CpuDevice("cpu"), create=True))
        if installed.version() == "v3":
            from torchtitan.distributed.utils import get_spmd_backend, set_spmd_backend

            stack.callback(set_spmd_backend, get_spmd_backend())
        stack.callback(torch.set_num_threads, torch.get_num_threads())
        torch.set_num_threads(1)
        stack.callback(gc.enable)
        gc.disable()  # a destructor may close a connection, so its time must follow from the seed
        yield


@functools.lru_cache(maxsize=256)
def _parsed(text, loads=tomllib.loads):
    return pickle.dumps(loads(text))


def _without_delays():
    """Return replacements that only save time: housekeeping, repeated parsing, and the collectives of a single rank."""
    return {
        "gc.collect": lambda *_: 0,
        "torch.autograd.profiler.record_function.__enter__": lambda self: self,
        "torch.autograd.profiler.record_function.__exit__": lambda *_: None,
        "tomllib.loads": lambda text, **_: pickle.loads(_parsed(text)),
        "monarch_titan.training.loop.return_free_memory": lambda: None,
        "torch.distributed.all_gather_object": lambda object_list, obj, *_, **__: object_list.__setitem__(0, obj),
        "torch.distributed.gather_object": lambda obj, object_gather_list, **_: object_gather_list.__setitem__(0, obj),
        "torch.distributed.broadcast_object_list": lambda *_, **__: None,
    }


@contextlib.contextmanager
def quiet():
    """Drop the trainers' logs and warnings. The trace of a history has their errors."""
    logging.disable(logging.CRITICAL)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        logging.disable(logging.NOTSET)
