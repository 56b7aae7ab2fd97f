"""Fixtures of several unit tests."""

import copy
import functools
import importlib.metadata
import os
import signal
import sys

import pytest
import torch.distributed as dist

from monarch_titan import upstream
from monarch_titan.checkpoints.bucket import objects, owner, transfers
from monarch_titan.config.recipes import composition
from monarch_titan.runtime import shared_files
from monarch_titan.titan.compat import install_cpu_device
from tests.simulators.object_store import ObjectStore
from tests.support.stores import new_store  # noqa: F401

install_cpu_device()  # before a test imports TorchTitan


@pytest.fixture(scope="module", autouse=True)
def _as_if_collected_alone(request):
    """Hide the other test files. They would count as a user's modules, which each load of a configuration searches."""
    names = [name for name in sys.modules if name.startswith("tests.") and ".test_" in name]
    others = {name: sys.modules.pop(name) for name in names if name != request.module.__name__}
    yield
    sys.modules.update(others)


@pytest.fixture(autouse=True)
def _impatient_reads(monkeypatch):
    """An I/O error or a missing file is given up at once, unless a test asks for the real limits."""
    monkeypatch.setattr(shared_files, "READ_RETRY_SECONDS", 0)
    monkeypatch.setattr(shared_files, "VISIBLE_SECONDS", 0)


@functools.cache
def _version(name, _path, read=importlib.metadata.version):
    return read(name)


@pytest.fixture(autouse=True)
def _versions_are_read_once(monkeypatch):
    """Each command reads those of 40 packages."""
    monkeypatch.setattr(importlib.metadata, "version", lambda name: _version(name, tuple(sys.path)))


@functools.cache
def _published_recipe(name, choices, read=composition.read):
    return read(name, dict(choices))


@pytest.fixture(autouse=True)
def _recipes_are_composed_once(monkeypatch):
    """Hydra takes 0.2 s for each. ``test_recipes.py`` does without this, and so does a test with its own recipes."""
    read = composition.read

    def composed(name, choices=composition.NO_CHOICES):
        if composition.search_path(name) != [composition.PUBLISHED.resolve()]:
            return read(name, choices)
        return copy.deepcopy(_published_recipe(name, tuple(choices.items())))

    monkeypatch.setattr(composition, "read", composed)


@pytest.fixture
def one_core():
    """The test's threads share a core. The simulator's threads take turns, and a change of cores costs each turn."""
    cores = sorted(os.sched_getaffinity(0))
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    os.sched_setaffinity(0, {cores[worker % len(cores)]})
    yield
    os.sched_setaffinity(0, cores)


@pytest.fixture
def one_rank():
    """A process group of this process alone."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.fixture
def run(tmp_path, one_rank):
    """A run whose replicas are threads."""
    if upstream.accelerator() is not None:
        pytest.skip("replicas as threads train on the CPU")
    from tests.support.threads.run import ThreadedRun  # it loads TorchTitan

    return ThreadedRun(tmp_path / "run")


@pytest.fixture
def store(bucket):
    """The file system behind ``bucket``."""
    return bucket._files


@pytest.fixture
def bucket(monkeypatch):
    """All URLs lead to one store in memory, and waits for an owner take no time."""
    from tests.support.buckets import Clock, Folder, Host  # it loads TorchTitan

    monkeypatch.setitem(objects.PACKAGES, "s3", "fsspec")
    monkeypatch.setattr(objects.Bucket, "_files", ObjectStore())
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    monkeypatch.setattr(owner, "time", Clock())
    monkeypatch.setattr(owner, "OWNER_RENEWAL_SECONDS", None)
    monkeypatch.setattr(transfers, "run_mover", Host("controller").move)
    yield objects.Bucket("s3://runs/a")
    for folder in list(Folder.alive):
        folder.stop()


@pytest.fixture
def here(tmp_path, bucket):
    """The folder of a run with a bucket that has just started."""
    from tests.support.buckets import Folder

    folder = Folder(tmp_path / "here", bucket)
    folder.start()
    return folder


@pytest.fixture
def elsewhere(tmp_path, bucket):
    """An empty folder with the same URL."""
    from tests.support.buckets import Folder

    return Folder(tmp_path / "elsewhere", bucket)


@pytest.fixture
def default_signals():
    """The handlers of a command in a terminal, also if the tests were started with nohup or in the background."""
    before = {number: signal.signal(number, signal.SIG_DFL) for number in (signal.SIGHUP, signal.SIGUSR1)}
    before[signal.SIGINT] = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    for number, handler in before.items():
        signal.signal(number, handler)
