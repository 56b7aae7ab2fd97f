"""Monarch's environment, addresses, entry point and failure reports."""

from __future__ import annotations

import atexit
import functools
import hashlib
import os
import re
import shutil
import sys
import tempfile

from monarch_titan.upstream.environment import make_setenv_safe
from monarch_titan.upstream.torchft import TORCHFT_ENVIRONMENT

MONARCH_POLL = "HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY"

ORPHAN_TIMEOUT = "HYPERACTOR_MESH_ORPHAN_TIMEOUT"
WATCHDOG_TIMEOUT = "HYPERACTOR_MESH_SUPERVISION_WATCHDOG_TIMEOUT"

RUN_POLL_SECONDS = 3600
"""Polling interval in a training run, which notices dead and frozen processes by itself. Monarch 0.7 leaks 10 kB per
replica and poll in the controller: gigabytes a day at the interval below."""

UNPOLLED_SECONDS = 4 * RUN_POLL_SECONDS
"""Time without a poll after which Monarch gives an actor up. It must span several polls, or a late one would end a
healthy replica."""

MONARCH_ENVIRONMENT = {
    # Interval at which Monarch polls its processes outside a training run. A call to a dead process fails only then.
    MONARCH_POLL: "500ms",
    # Time after which an unresponsive process counts as failed. With 1 s, Monarch gives up on busy processes (32
    # trainers on two cores). A training run has the values of monarch_run_timeouts instead.
    "HYPERACTOR_MESH_GET_PROC_STATE_MAX_IDLE": "10s",
    "HYPERACTOR_MESH_GET_ACTOR_STATE_MAX_IDLE": "10s",
    # Grace period before a stopping process is killed. The default is 10 s.
    "HYPERACTOR_PROCESS_EXIT_TIMEOUT": "2s",
    # An actor that is not polled for this long exits as an orphan. The default is 60 s.
    ORPHAN_TIMEOUT: f"{UNPOLLED_SECONDS}s",
    # A mesh that is silent for this long counts as lost. The default is 2 minutes.
    WATCHDOG_TIMEOUT: f"{UNPOLLED_SECONDS}s",
}

TLS = "HYPERACTOR_TLS_CERT", "HYPERACTOR_TLS_KEY", "HYPERACTOR_TLS_CA"
"""Variables that name the certificate files for Monarch 0.7's ``tls`` addresses."""


def monarch_run_timeouts(*, cut: float, save: float) -> dict[str, str]:
    """Return the variables with which Monarch 0.7 outlasts a controller that is cut off or suspended, as by Ctrl-Z.

    Monarch queues and resends messages, but ends their sender when one of these timeouts expires. A run does not need
    them to notice failures, because it watches its processes and hosts itself.

    Args:
        cut: seconds for which messages may be delayed.
        save: further seconds for which actors must survive without the controller.
    """
    answers = ("GET_PROC_STATE", "GET_ACTOR_STATE", "PROC_SPAWN", "ACTOR_SPAWN")
    lives = ("HYPERACTOR_MESSAGE_DELIVERY_TIMEOUT", "HYPERACTOR_CHANNEL_RECONNECT_TIMEOUT")
    return {
        **{f"HYPERACTOR_MESH_{name}_MAX_IDLE": f"{cut:.0f}s" for name in answers},
        "HYPERACTOR_HOST_SPAWN_READY_TIMEOUT": f"{cut:.0f}s",
        **dict.fromkeys(lives, f"{cut + save:.0f}s"),
        # These count from the last poll before the cut, and a poll waits for two answers.
        **dict.fromkeys((ORPHAN_TIMEOUT, WATCHDOG_TIMEOUT), f"{UNPOLLED_SECONDS + 2 * cut + save:.0f}s"),
    }


def set_monarch_environment(*, forks: bool = False) -> None:
    """Set defaults for Monarch's supervision, and remove TorchFT's variables so that the configuration applies.

    Monarch 0.7 reads its variables once, on import, and children inherit them: call this before the first import.

    Args:
        forks: whether a fork server starts all processes and reports their exits, as in a training run.
    """
    make_setenv_safe()
    for name in TORCHFT_ENVIRONMENT:
        os.environ.pop(name, None)
    # Torch's default check for NVIDIA GPUs makes them unusable in forks, including the fork server's trainers.
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    # TorchFT's servers exit if they cannot write a log line, as on a full disk, and then no quorum can form.
    os.environ.setdefault("RUST_LOG", "error")
    # Monarch and TorchFT would start a thread per core in each process: 2,600 on a host with 256 cores and 8 ranks.
    os.environ.setdefault("TOKIO_WORKER_THREADS", "4")
    # Monarch appends to one file in /tmp for all runs, and never rotates it. It has no level "off".
    os.environ.setdefault("MONARCH_FILE_LOG", "error")
    # Monarch creates its sockets here. Systemd removes the default folder at logout, after which no replica could
    # restart.
    os.environ["XDG_RUNTIME_DIR"] = socket_folder()
    if "monarch" in sys.modules:
        return
    poll = {MONARCH_POLL: f"{RUN_POLL_SECONDS}s"} if forks else {}
    for name, value in (MONARCH_ENVIRONMENT | poll).items():
        os.environ.setdefault(name, value)


@functools.cache
def socket_folder() -> str:
    """Return a folder for sockets that is removed at exit. Its mode is 0700, because a client can run code.

    Linux limits socket paths to 107 bytes, and the scratch folder of a job is often too long for that.
    """
    folder = tempfile.mkdtemp(prefix="monarch-titan-")
    if len(os.fsencode(folder)) > 70:
        os.rmdir(folder)
        folder = tempfile.mkdtemp(prefix="monarch-titan-", dir="/tmp")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return folder


def worker_address(url: str) -> str:
    """Add the identity that Monarch 0.8 requires of a worker, and 0.7 accepts. Both ends derive it from the URL."""
    from monarch.actor import ProcId, Uid

    number = int.from_bytes(hashlib.sha256(url.encode()).digest()[:8])
    return f"{ProcId(Uid.instance_from_value(number, 'service'))}@{url}"


def monarch_bootstrap_main() -> None:
    """Run the main function of a Monarch process in this process.

    Monarch 0.7 starts its processes with ``python -m``; the fork server needs the same function without a new
    interpreter, and Monarch has no public name for it.
    """
    make_setenv_safe()
    from monarch._src.actor.bootstrap_main import invoke_main

    invoke_main()


def read_process_report(report: str) -> tuple[int | None, int | None]:
    """Parse the rank and exit code from Monarch's report of a failed process. Missing values are None.

    Monarch 0.7 provides the report only as text.
    """
    point = re.search(r"\{(?:'hosts': (\d+)/\d+, )?'gpus': (\d+)/(\d+)\}", report)
    code = 0 if "process exited cleanly" in report else None
    if killed := re.search(r"Killed\(sig=(\d+)", report):
        code = -int(killed[1])
    elif stopped := re.search(r"(?:Stopped\(exit(?:_code)?=|non-zero code )(-?\d+)", report):
        code = int(stopped[1])
    if point is None:
        return None, code
    host = int(point[1] or 0)
    local_rank = int(point[2])
    ranks_per_host = int(point[3])
    return host * ranks_per_host + local_rank, code
