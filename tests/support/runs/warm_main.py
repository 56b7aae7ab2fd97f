"""What the warm process imports, and what its forks run: the module that ``warm_client.py`` was given."""

from __future__ import annotations

import json
import logging
import os
import runpy
import sys
import time
from types import SimpleNamespace

import monarch_titan.host.preload  # the CPU device, before anything of TorchTitan

# isort: split
import torchtitan.trainer

import monarch_titan.cli.main
import monarch_titan.config.loader
import monarch_titan.monitor.report
import monarch_titan.monitor.terminal
import monarch_titan.plugin.api  # noqa: F401
from monarch_titan import upstream
from monarch_titan.controller.resizing import ResizePolicy
from monarch_titan.gpu_check import devices, runs
from monarch_titan.host import forkserver, watchdog
from monarch_titan.launch.agents import job_queue
from monarch_titan.launch.local import LocalLauncher
from tests.support.clusters.network import address, enter
from tests.support.runs.warm import CLIENT, FROZEN_SECONDS, NAMESPACE, RESIZE_SECONDS

monarch_main = upstream.monarch_bootstrap_main


def main() -> None:
    """Run a module as ``python -m`` does. If it starts a fork server, that is a fork of the warm process, too."""
    upstream.monarch_bootstrap_main = monarch_main
    client, socket, *sys.argv = json.loads(os.environ.pop("MONARCH_TITAN_WARM"))
    here = os.getcwd()
    for kind in ("net", "uts", "mnt"):
        if not os.path.samefile(theirs := f"/proc/{client}/ns/{kind}", f"/proc/self/ns/{kind}"):
            enter(theirs)
    os.chdir(here)
    if os.environ.get(NAMESPACE):
        LocalLauncher.address = address()
    watchdog.FROZEN_SECONDS = float(os.environ.get(FROZEN_SECONDS, watchdog.FROZEN_SECONDS))
    if seconds := os.environ.get(RESIZE_SECONDS):
        ResizePolicy._wait = lambda self, size: self._gains[size].since + float(seconds) - time.monotonic()
    warm = [sys.executable, "-I", "-S", str(CLIENT), socket]
    forkserver.SERVER, job_queue.AGENT = [*warm, forkserver.SERVER[-1]], [*warm, job_queue.AGENT[-1]]
    runs.RUN_MODULE = warm
    devices.SLOW = 0.4  # simulated GPUs share busy cores; a slow one runs at a tenth of the rate
    if sys.argv[0] == "monarch_titan":  # Grain's import adds a handler, which the command's own import prevents
        logging.getLogger().handlers.clear()
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


upstream.monarch_bootstrap_main = main
# TorchTitan's rank 0 sleeps two seconds at the end of each training.
torchtitan.trainer.time = SimpleNamespace(perf_counter=time.perf_counter, sleep=lambda _: None)
