"""Private and version-pinned APIs of Monarch, TorchFT, torch and datasets. Those of TorchTitan are in ``titan``.

Each entry gives its reason and the affected version. A contract test, usually in ``tests/unit/test_upstream.py``, fails
when it is no longer needed.
"""

from __future__ import annotations

import atexit
import contextlib
import copy
import ctypes
import functools
import importlib
import importlib.machinery
import importlib.util
import logging
import math
import multiprocessing
import os
import re
import shutil
import socket
import sys
import tempfile
import types
import zlib
from collections.abc import Callable, Generator
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    import torch
    import torchft

M = TypeVar("M", bound="torchft.Manager")

MONARCH_POLL = "HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY"
ORPHAN_TIMEOUT, WATCHDOG_TIMEOUT = "HYPERACTOR_MESH_ORPHAN_TIMEOUT", "HYPERACTOR_MESH_SUPERVISION_WATCHDOG_TIMEOUT"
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
    # trainers on two cores). Local exits are seen immediately (actors/process_exit.py), so this matters only for other
    # hosts and frozen processes.
    "HYPERACTOR_MESH_GET_PROC_STATE_MAX_IDLE": "10s",
    "HYPERACTOR_MESH_GET_ACTOR_STATE_MAX_IDLE": "10s",
    # Grace period before a stopping process is killed. The default is 10 s.
    "HYPERACTOR_PROCESS_EXIT_TIMEOUT": "2s",
    # An actor that is not polled for this long exits as an orphan. The default is 60 s.
    ORPHAN_TIMEOUT: f"{UNPOLLED_SECONDS}s",
    # A mesh that is silent for this long counts as lost. The default is 2 minutes.
    WATCHDOG_TIMEOUT: f"{UNPOLLED_SECONDS}s",
}


LOCAL_START_TIMEOUTS = dict.fromkeys(
    (
        "HYPERACTOR_HOST_SPAWN_READY_TIMEOUT",
        "HYPERACTOR_MESH_PROC_SPAWN_MAX_IDLE",
        "HYPERACTOR_MESH_ACTOR_SPAWN_MAX_IDLE",
    ),
    "5m",
)
"""Startup timeouts when all processes are on this host. Monarch's 30 s is too short for many ranks on few cores."""

TORCHFT_ENVIRONMENT = (
    "TORCHFT_MANAGER_PORT",
    "TORCHFT_TIMEOUT_SEC",
    "TORCHFT_QUORUM_TIMEOUT_SEC",
    "TORCHFT_CONNECT_TIMEOUT_SEC",
    "TORCHFT_QUORUM_RETRIES",
)
"""Variables that override the arguments of TorchFT 0.2. TorchFT's examples export a fixed port, with which only one
replica per host can start."""

LOOPBACK, LOOPBACK_INTERFACE = "127.0.0.1", "lo" if sys.platform == "linux" else "lo0"

WORKER_POLL_SECONDS = 1.0
"""Interval at which an idle dataloader worker checks that its trainer is alive. A replica can restart in less than
torch's default of 5 s."""

CONTEXT_PARALLEL_BLOCK = 128
"""Block size in tokens. Torch 2.14 builds context-parallel masks only if each rank gets whole blocks of a sequence."""

TLS = "HYPERACTOR_TLS_CERT", "HYPERACTOR_TLS_KEY", "HYPERACTOR_TLS_CA"
"""Variables that name the certificate files for Monarch 0.7's ``tls`` addresses."""


def monarch_cluster_timeouts(*, cut: float, save: float) -> dict[str, str]:
    """Return the variables with which Monarch 0.7 outlasts an absent controller. Host agents detect failures instead.

    Monarch queues and resends messages, but ends their sender when one of these timeouts expires.

    Args:
        cut: seconds for which messages may be delayed.
        save: further seconds for which actors must survive without the controller.
    """
    answers = ("GET_PROC_STATE", "GET_ACTOR_STATE", "PROC_SPAWN", "ACTOR_SPAWN")
    lives = ("HYPERACTOR_MESSAGE_DELIVERY_TIMEOUT", "HYPERACTOR_CHANNEL_RECONNECT_TIMEOUT")
    return {
        **{f"HYPERACTOR_MESH_{name}_MAX_IDLE": f"{cut:.0f}s" for name in answers},
        **dict.fromkeys(lives, f"{cut + save:.0f}s"),
        # These count from the last poll before the cut, and a poll waits for two answers.
        **dict.fromkeys((ORPHAN_TIMEOUT, WATCHDOG_TIMEOUT), f"{UNPOLLED_SECONDS + 2 * cut + save:.0f}s"),
    }


def set_monarch_environment(*, forks: bool = False, here: bool = False) -> None:
    """Set defaults for Monarch's supervision, and remove TorchFT's variables so that the configuration applies.

    Monarch 0.7 reads its variables once, on import, and children inherit them: call this before the first import.

    Args:
        forks: whether a fork server starts all processes and reports their exits, as in a training run.
        here: whether all processes are on this host.
    """
    for name in TORCHFT_ENVIRONMENT:
        os.environ.pop(name, None)
    # Torch's default check for NVIDIA GPUs makes them unusable in forks, including the fork server's trainers.
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    # TorchFT's servers exit if they cannot write a log line, as on a full disk, and then no quorum can form.
    os.environ.setdefault("RUST_LOG", "error")
    # Monarch creates its sockets here. Systemd removes the default folder at logout, after which no replica could
    # restart.
    os.environ["XDG_RUNTIME_DIR"] = socket_folder()
    if "monarch" in sys.modules:
        return
    poll = {MONARCH_POLL: f"{RUN_POLL_SECONDS}s"} if forks else {}
    for name, value in (MONARCH_ENVIRONMENT | poll | (LOCAL_START_TIMEOUTS if here else {})).items():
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


def listen_with_tls(address: str, variables: dict[str, str]) -> None:
    """Make Monarch in this process listen with the certificate that the variables of ``TLS`` name.

    Monarch 0.7 has read the environment on import, and has no public call to read it again.
    """
    from monarch._rust_bindings.monarch_hyperactor.config import reload_config_from_env
    from monarch.actor import context, enable_transport

    os.environ.update(variables)
    reload_config_from_env()
    enable_transport(f"tls://{address}")
    context()  # opens the sockets


ends_with_its_run = False
"""Set by a command. A program that calls ``train`` may go on to a local run, or to actors of its own."""


def close_local_monarch() -> None:
    """In a command, close the socket for Monarch's processes on this host. None can start afterwards.

    It is an abstract Unix socket in Monarch 0.7, which has no file mode and no TLS: any user of the host can connect.
    """
    import psutil

    if not ends_with_its_run:
        return
    with socket.socket(socket.AF_UNIX) as idle:
        for each in psutil.Process().net_connections("unix"):
            if not re.fullmatch(r"@\w{24}", each.laddr):
                continue
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(each.fd)) as duplicate:
                if duplicate.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    os.dup2(idle.fileno(), each.fd, inheritable=False)  # Monarch still owns the number


def monarch_bootstrap_main() -> None:
    """Run the main function of a Monarch process in this process.

    Monarch 0.7 starts its processes with ``python -m``; the fork server needs the same function without a new
    interpreter, and Monarch has no public name for it.
    """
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
    return int(point[1] or 0) * int(point[3]) + int(point[2]) if point else None, code


def accelerator() -> str | None:
    """Return torch's device type for the GPU (``cuda`` also for ROCm), or None on a host without one."""
    import torch

    device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    return device.type if device is not None else None


def can_be_forked() -> bool:
    """Return whether a fork of this process can use the GPU, which requires an uninitialised driver.

    Torch exposes this only in the child, through a private function.
    """
    import torch

    if (kind := accelerator()) is None:
        return True
    module = torch.get_device_module(kind)
    if not (child := os.fork()):
        os._exit(bool(module._is_in_bad_fork()))
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def hide_accelerators() -> None:
    """Make this process and its children train on the CPU. Call it before torch is imported."""
    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["HIP_VISIBLE_DEVICES"] = "-1"


@contextlib.contextmanager
def gpu_described_as(architecture: str | None) -> Generator[None]:
    """Answer questions for the GPU's architecture, such as ``gfx942`` or ``sm_90``, without starting its driver.

    Importing TorchTitan imports torchao 0.18, which asks them. Any other question still goes to the driver. So do all
    questions after the block, also through a function or an answer that a module has kept.
    """
    import torch
    import torch._dynamo.device_interface  # binds the real functions

    cuda: Any = torch.cuda
    if architecture is None or accelerator() != "cuda":
        yield
        return
    digits = architecture.removeprefix("gfx")[:-1] if architecture.startswith("gfx") else architecture[3:]
    known = {"gcnArchName": architecture, "major": int(digits[:-1]), "minor": int(digits[-1], 16)}
    properties, current = cuda.get_device_properties, cuda.current_device

    class Properties:
        def __init__(self, device: Any = None) -> None:
            self._device = device

        def __getattr__(self, name: str) -> Any:
            return known[name] if name in known else getattr(properties(self._device), name)

    cuda.get_device_properties, cuda.current_device = Properties, lambda: 0 if known else current()
    try:
        yield
    finally:
        cuda.get_device_properties, cuda.current_device = properties, current
        known.clear()


def nccl_abort_may_exit() -> bool:
    """Return whether this is torch 2.15, the first with the rewritten NCCL backend, whose abort may end the process.

    From 2.16 on, the backend promises that it does not.
    """
    import torch
    from packaging.version import Version

    return Version(torch.__version__).release[:2] == (2, 15)


def share_compile_caches(environment: dict[str, str], folder: str) -> None:
    """Put the caches of torch.compile and Triton into a folder, unless the user has chosen others.

    Torch writes its own default into the environment, from where a cluster's jobs inherit it.
    """
    name = "TORCHINDUCTOR_CACHE_DIR"
    if os.path.basename(environment.get(name, "torchinductor_")).startswith("torchinductor_"):
        environment[name] = os.path.join(folder, "inductor")
    environment.setdefault("TRITON_CACHE_DIR", os.path.join(folder, "triton"))
    environment.setdefault("TRITON_CACHE_AUTOTUNING", "1")


@contextlib.contextmanager
def quiet_libraries() -> Generator[None]:
    """Suppress the libraries' log messages about configurations in a program that has not set up logging.

    TorchTitan 0.3 logs to the root logger, and warns about one of its own defaults for every new configuration.
    """
    root, pytree, null_handler = logging.getLogger(), logging.getLogger("torch.utils._pytree"), logging.NullHandler()
    level, checkpointer = pytree.level, logging.getLogger("torchtitan.components.checkpointer.base")

    def worth_reading(record: logging.LogRecord) -> bool:
        return not str(record.msg).startswith("initial_load_model_only=True has no effect")

    root.addHandler(null_handler)
    root.addFilter(worth_reading)
    checkpointer.addFilter(worth_reading)  # TorchTitan 0.4 has a logger per module
    pytree.setLevel(logging.ERROR)  # importing torchao on torch 2.13 logs a warning
    try:
        yield
    finally:
        pytree.setLevel(level)
        root.removeFilter(worth_reading)
        checkpointer.removeFilter(worth_reading)
        root.removeHandler(null_handler)


class QuorumClient:
    """TorchFT's quorum client with quorum ids that stay unique when the lighthouse is restarted.

    The lighthouse of TorchFT 0.2 counts quorums from 1 after each start, and managers reconfigure their process
    group only when the id changes, under a store prefix made of the id: after a restart an old group could pass for
    the new one. The controller announces each restart (``lighthouse_attempt``) before the new lighthouse exists, so
    that all ranks of all replicas shift the ids of the same quorum by the same amount. The announcement can overtake
    the old lighthouse's last answer, so the id that the manager gets (``group_id``) also depends on the members.

    Args:
        formed: called with the names of a quorum's replicas before the manager connects to them. The manager does
            not expose them.
    """

    IDS_PER_LIGHTHOUSE = 1_000_000

    def __init__(
        self, manager: torchft.Manager, lighthouse_attempt: Callable[[], int], formed: Callable[[list[str]], None]
    ) -> None:
        self._attempt, self._formed = lighthouse_attempt, formed
        self.quorum_id = self.group_id = 0
        self.heal = False
        self._client = manager._client
        manager._client = self  # type: ignore[assignment]

    def _quorum(self, **request: Any) -> types.SimpleNamespace:
        result = self._client._quorum(**request)
        names = [name for name in dir(result) if not name.startswith("_")]
        quorum = types.SimpleNamespace(**{name: getattr(result, name) for name in names})
        # Read the attempt only now: the lighthouse may have restarted during the request.
        self.quorum_id, self.heal = quorum.quorum_id + self._attempt() * self.IDS_PER_LIGHTHOUSE, quorum.heal
        members = zlib.crc32(" ".join(quorum.replica_ids).encode()) % 2**24
        self.group_id = quorum.quorum_id = self.quorum_id * 2**24 + members
        # TorchFT appends a unique suffix to each name.
        self._formed([replica_id.partition(":")[0] for replica_id in quorum.replica_ids])
        return quorum

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


def traces_are_optional(manager: type[M]) -> type[M]:
    """Make a TorchFT manager class ignore failures to create the folder for PyTorch's traces.

    TorchFT 0.2 creates one while joining each quorum, so nothing would commit on a full disk.
    """
    make_folder = manager._update_fr_path

    def make_folder_if_possible(self: Any) -> None:
        with contextlib.suppress(OSError):
            make_folder(self)

    manager._update_fr_path = make_folder_if_possible  # type: ignore[method-assign]
    return manager


def pin_memory(device: torch.device, address: int, size: int) -> str:
    """Register host memory with a device's driver, for direct copies. Returns the reason if that is not possible.

    Torch can only allocate new pinned memory. Its ``cudart`` also stands for HIP's runtime.
    """
    import torch

    if not hasattr(module := torch.get_device_module(device), "cudart"):
        return f"torch has no call for that on {device.type}"
    portable = 1
    code = int(module.cudart().cudaHostRegister(address, size, portable))
    return f"the driver's error {code}" if code else ""


def unpin_memory(device: torch.device, address: int) -> None:
    """Undo ``pin_memory``."""
    import torch

    torch.get_device_module(device).cudart().cudaHostUnregister(address)


def stored_at(file: str, offset: int, length: int) -> Any:
    """Return the record with which the ``.metadata`` of a distributed checkpoint points into one of its files."""
    from torch.distributed.checkpoint.filesystem import _StorageInfo

    return _StorageInfo(file, offset, length)


def root_cause(error: BaseException) -> BaseException:
    """Return the first failed rank's error from a CheckpointException, or any other error unchanged.

    Torch's CheckpointException only names the ranks, and is not an ``Exception``.
    """
    cause, _ = next(iter(getattr(error, "failures", {}).values()), (error, None))
    return cause


def install_loaded_positions() -> None:
    """Make a streaming dataset report the position that was just loaded into it.

    Until the next read, datasets 4.7 reports the previous position or the start. TorchTitan would save that, and a
    replica that heals or gets its shard back would continue from there.
    """
    from datasets import IterableDataset

    original = IterableDataset.load_state_dict
    if original.__module__ == __name__:
        return

    def load_state_dict(self: IterableDataset, state_dict: dict[str, Any]) -> None:
        original(self, state_dict)
        self._state_dict = copy.deepcopy(state_dict)

    IterableDataset.load_state_dict = load_state_dict


def as_unfinished(state: dict[str, Any]) -> dict[str, Any]:
    """Return a state of torchdata's dataloader from which it asks its dataset for more, even after the end."""
    fetcher = {"fetcher_state": saved | {"fetcher_ended": False}} if (saved := state.get("fetcher_state")) else {}
    return state | fetcher | {"_iterator_finished": False}


@functools.cache
def _nccl_is_rewritten() -> bool:
    """Return whether torch has the NCCL backend of 2.16, which binds a group to a GPU and locks each call of NCCL."""
    import torch

    dist: Any = torch.distributed
    return "device_id" in dist.ProcessGroupNCCL.__init__.__doc__


@contextlib.contextmanager
def nonfatal_nccl_errors() -> Generator[None]:
    """Keep errors of NCCL groups created in this context from ending the process, and watchdogs from hanging it.

    A group reads these settings from the environment when it is created. TorchTitan 0.3 makes errors fatal, which is
    right within a replica, but a replica must survive the failure of a peer.

    Blocking waits turn the watchdog off. That of torch 2.13 polls the communicator while a collective does, and NCCL
    may then free the collective's thread twice. Torch 2.16 needs its own, or a call that fails aborts by itself.
    """
    settings = {
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
        "TORCH_NCCL_BLOCKING_WAIT": "0" if _nccl_is_rewritten() else "1",
    }
    before = {name: os.environ[name] for name in settings if name in os.environ}
    os.environ.update(settings)
    try:
        yield
    finally:
        for name in settings.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before)


def disable_nccl_monitor() -> None:
    """Turn off torch's and NCCL's monitors, which do harm after a peer's failure. Call it before any group exists.

    In torch 2.13 and 2.14, an error of any NCCL group sets a flag that all groups share. The default group's monitor
    then ends the process 8 minutes after the replica has recovered. NCCL's monitor, RAS, keeps connecting to a dead
    peer's port for a minute. If a new communicator has got that port, NCCL 2.29 hangs: NVIDIA/nccl#1808. This package
    detects hangs itself.
    """
    os.environ.setdefault("TORCH_NCCL_ENABLE_MONITORING", "0")
    os.environ.setdefault("NCCL_RAS_ENABLE", "0")


def limit_nccl_connecting(seconds: float) -> None:
    """Set the timeout of ``connect_nccl`` on torch 2.13, which reads it once, at the first collective of any group."""
    os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(math.ceil(seconds)))


def connect_nccl(store: Any, rank: int, size: int, *, timeout: timedelta, name: str, ranks: list[int]) -> Any:
    """Return an NCCL group that is connected on the current GPU, and whose calls another thread can abort.

    TorchFT 0.2 makes such a group too, but leaves it to torch 2.16 to guess the GPU from the rank among the replicas.

    Args:
        timeout: for connecting. Torch allows a collective twice as long, so that our own abort is first.
        name, ranks: the group's name and its members' global ranks, for the flight recorder.
    """
    import torch

    dist: Any = torch.distributed
    device, options = torch.device("cuda", torch.cuda.current_device()), dist.ProcessGroupNCCL.Options()
    options.config.blocking, options._timeout = False, timeout
    options.group_name, options.global_ranks_in_group = name, ranks
    limit_nccl_connecting(timeout.total_seconds())
    binding = {"device_id": device} if _nccl_is_rewritten() else {}
    backend = dist.ProcessGroupNCCL(store, rank, size, options, **binding)
    try:
        backend.eager_connect_single_device(device)
    except RuntimeError:
        backend.abort()
        raise
    backend.set_timeout(2 * timeout)
    group = dist.ProcessGroup(store, rank, size)
    group._set_default_backend(dist.ProcessGroup.BackendType.NCCL)
    group._register_backend(torch.device("cuda"), dist.ProcessGroup.BackendType.NCCL, backend)
    return group


class NcclHandle:
    """NCCL's own handle of a group's communicator, for calls that torch does not offer."""

    IN_PROGRESS = 7

    def __init__(self, group: Any) -> None:
        import torch

        self._pointer = ctypes.c_void_p(group._get_backend(torch.device("cuda"))._comm_ptr())
        self._library = ctypes.CDLL(torch._C.__file__)  # it depends on NCCL or RCCL
        self._library.ncclGetErrorString.restype = ctypes.c_char_p

    def revoke(self) -> bool:
        """Begin to make all calls fail, without freeing anything. Returns False if NCCL is older than 2.28."""
        if can_revoke := hasattr(self._library, "ncclCommRevoke"):
            self._library.ncclCommRevoke(self._pointer, 0)
        return can_revoke

    def is_busy(self) -> bool:
        """Return whether a call, such as ``revoke``, is still in progress."""
        return self._state() == self.IN_PROGRESS

    def error(self, group: Any) -> str:
        """Return the error of the group's communicator, or "". No other thread may be calling the group."""
        import torch

        if _nccl_is_rewritten():  # its watchdog polls
            return group._get_backend(torch.device("cuda")).get_error().name.removeprefix("SUCCESS")
        state = self._state()
        return "" if state in (0, self.IN_PROGRESS) else self._library.ncclGetErrorString(state).decode()

    def _state(self) -> int:
        self._library.ncclCommGetAsyncError(self._pointer, ctypes.byref(state := ctypes.c_int()))
        return state.value


def wait_on_stream(work: Any) -> None:
    """Make the current stream wait for an NCCL collective. A blocking ``work.wait`` would stop the thread too."""
    (work if _nccl_is_rewritten() else work.get_future()).wait()


class FsdpGroup:
    """The parameters of an FSDP module that share a message: one group per mesh, so two in a layer with experts.

    Torch 2.13 and 2.14 support custom collectives only for modules with a single group, and have no public API for the
    contents of a message.
    """

    def __init__(self, group: Any) -> None:
        self._group = group

    @staticmethod
    def of(module: Any) -> list[FsdpGroup]:
        """Return the groups of an ``FSDPModule``. A module without its own parameters has none."""
        return [FsdpGroup(group) for group in module._get_fsdp_state()._fsdp_param_groups]

    @property
    def ranks(self) -> int:
        """Number of ranks over which the parameters are sharded."""
        return getattr(self._group.mesh_info, "shard_mesh_size", 1)

    def parameters(self) -> list[tuple[torch.nn.Module, str, torch.nn.Parameter]]:
        """Return (owning module, name, parameter) for each parameter, in the order of an all-gather."""
        infos = [(param._module_info, param.sharded_param) for param in self._group.fsdp_params]
        return [(info.module, info.param_name, parameter) for info, parameter in infos]

    def gradient_order(self) -> list[int]:
        """Return the indices of :meth:`parameters` in the order of a reduce-scatter.

        Torch 2.15 and later group them by the dtype of their gradients, in the first forward pass.
        """
        return list(getattr(self._group, "_reduce_scatter_param_indices", range(len(self._group.fsdp_params))))

    def shard_numels(self) -> list[int]:
        """Return the current size of each parameter in a rank's part of a message, in elements, including padding.

        The sizes change for the all-gather after a forward pass that resharded over fewer ranks. They do not match the
        message if :attr:`transforms` is true.
        """
        resharded = [getattr(param, "_sharded_post_forward_param_data", None) for param in self._group.fsdp_params]
        kept = [param._sharded_param_data for param in self._group.fsdp_params]
        return [
            (shard if post_forward is None else post_forward).numel()
            for shard, post_forward in zip(kept, resharded, strict=True)
        ]

    @property
    def transforms(self) -> bool:
        """Whether a parameter customises its all-gather, as torchao's do."""
        return any(hasattr(param._sharded_local_tensor, "fsdp_pre_all_gather") for param in self._group.fsdp_params)

    def set_all_gather(self, all_gather: Callable[..., Any]) -> None:
        self._group._all_gather_comm = all_gather

    def set_reduce_scatter(self, reduce_scatter: Callable[..., Any]) -> None:
        """Set the reduce-scatter. It only has to support sums, because FSDP is told to do the division."""
        self._group._reduce_scatter_comm = reduce_scatter
        self._group.force_sum_reduction_for_comms = True


class TorchaoKernels(importlib.machinery.SourceFileLoader):
    """An import hook that lets torchao 0.18 run on a GPU with Triton 3.9, whichever torch is beside it.

    One of its kernels is tuned by an argument that it does not have, which now fails at import. TorchTitan imports
    it whenever torchao is installed, even without FP8. Two kernels slice a scalar, which now fails in the first
    backward pass of FP8 experts. Neither the argument nor the slice affects a result.
    """

    MODULE = "torchao.prototype.moe_training.kernels.float8_rowwise"

    @classmethod
    def find_spec(cls, name: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name == cls.MODULE else None
        if spec is not None and isinstance(spec.loader, importlib.machinery.SourceFileLoader):
            spec.loader = cls(name, spec.loader.path)
        return spec

    def exec_module(self, module: types.ModuleType) -> None:
        from packaging.version import Version

        triton: Any = importlib.util.find_spec("triton") and importlib.import_module("triton")
        if triton is None or Version(triton.__version__).release < (3, 9):
            super().exec_module(module)
            return
        autotune = triton.autotune

        def repaired(kernel: Any, *, configs: Any, key: list[str], **options: Any) -> Any:
            if "expert_idx[:, None]" in getattr(kernel, "src", ""):
                kernel._unsafe_update_src(kernel.src.replace("expert_idx[:, None]", "expert_idx"))
            return autotune(configs, [name for name in key if name in kernel.arg_names], **options)(kernel)

        triton.autotune = lambda **options: functools.partial(repaired, **options)
        try:
            super().exec_module(module)
        finally:
            triton.autotune = autotune


def float8_grouped_mm() -> Callable[..., Any]:
    """Return torchao's differentiable FP8 version of ``torch._grouped_mm(rows, weights, offs=...)``.

    torchao's public way is a tensor subclass, which would end up in checkpoints and outer steps. TorchTitan's MXFP8
    experts call the same function.

    torchao 0.18 benchmarks 36 variants of one kernel for each new number of rows, which takes seconds. With expert
    parallelism that number changes in every layer and step, so the kernel is tuned per shape of the weights instead.
    """
    from torchao.prototype.moe_training.config import Float8TrainingOpConfig
    from torchao.prototype.moe_training.kernels import jagged_float8_scales
    from torchao.prototype.moe_training.utils import _quantize_then_scaled_grouped_mm

    kernel: Any = getattr(jagged_float8_scales, "_triton_fp8_per_group_colwise_scales_dual_kernel", None)
    if getattr(kernel, "keys", None) == ["K", "N_GROUPS"]:
        kernel.keys = ["N1", "N2", "N_GROUPS"]
    return functools.partial(_quantize_then_scaled_grouped_mm, config=Float8TrainingOpConfig())


def scaled_grouped_mm(rows: torch.Tensor, weights: torch.Tensor, ends: list[int]) -> torch.Tensor:
    """Multiply FP8 rows by the FP8 weights of their experts, with scales of 1, in the kernel that torchao calls."""
    import torch

    scales = (torch.ones(shape, device=rows.device) for shape in (len(rows), (len(weights), weights.shape[-1])))
    offsets = torch.tensor(ends, dtype=torch.int32, device=rows.device)
    return torch._scaled_grouped_mm(rows, weights, *scales, offsets, out_dtype=torch.bfloat16)  # type: ignore[arg-type]


def all_to_all_rows(
    rows: torch.Tensor, output_sizes: list[int], input_sizes: list[int], group: torch.distributed.ProcessGroup
) -> torch.Tensor:
    """Exchange rows with every rank of a group. Not differentiable.

    This uses the functional collective, which torch.compile can trace and whose result TorchTitan's selective
    checkpointing saves. Torch has it only in a private module, which TorchTitan also uses.
    """
    from torch.distributed._functional_collectives import all_to_all_single, wait_tensor

    return wait_tensor(all_to_all_single(rows, output_sizes, input_sizes, group))


def flight_record() -> bytes:
    """Return this rank's recent collectives on its device, in the format that ``torchfrtrace`` reads.

    Torch has no public call for it, and dumps the record only at its own timeout, long after a hung rank is killed.
    """
    import torch

    c10d: Any = importlib.import_module("torch._C._distributed_c10d")
    if accelerator() != "cuda":
        return c10d._dump_fr_trace(True, False, False)  # collectives, without stacks, including finished ones
    world: Any = torch.distributed.group.WORLD
    if (backend := world._get_backend(torch.device("cuda")).name()) == "nccl":
        return c10d._dump_nccl_trace(True, False, False)
    return c10d._dump_fr_trace(True, False, False, backend)  # the rewritten NCCL backend


def in_backward() -> bool:
    """Return whether autograd is computing gradients. Torch's public API offers this only in module hooks."""
    import torch

    return torch._C._current_graph_task_id() != -1


def end_workers_with_their_trainer() -> None:
    """Make a dataloader worker exit with its trainer. Call it in the worker, before torch's loop starts.

    Torch 2.13 checks whether the parent process has changed. Under Monarch, the parent is a fork server that lives as
    long as the workers, so they would outlive the trainer.
    """
    import torch.utils.data._utils.worker as torch_worker
    import torchdata.stateful_dataloader.worker as torchdata_worker

    def is_alive(_: object) -> bool:
        trainer = multiprocessing.parent_process()
        return trainer is not None and trainer.is_alive()

    torch_worker.ManagerWatchdog.is_alive = is_alive  # type: ignore[method-assign]
    for module in (torch_worker, torchdata_worker):
        module.MP_STATUS_CHECK_INTERVAL = WORKER_POLL_SECONDS


def after_worker_signal_handlers(callback: Callable[[], None]) -> None:
    """Call ``callback`` in each dataloader worker once torch has installed its signal handlers.

    Torch 2.13 makes a worker die of SIGTERM, and its only hook after that, ``worker_init_fn``, belongs to the user.
    """
    from torch.utils.data._utils import signal_handling

    install = signal_handling._set_worker_signal_handlers

    def install_and_call() -> None:
        install()
        callback()

    signal_handling._set_worker_signal_handlers = install_and_call  # type: ignore[assignment]


def replica_store() -> Any:
    """Return the store through which the ranks of the default process group have met."""
    from torch.distributed.distributed_c10d import _get_default_store

    return _get_default_store()


def bind_to_loopback() -> None:
    """Bind the stores, managers and process groups of this process to the loopback interface.

    By default they listen on all interfaces, which lets any host on the network kill trainers and fetch the model.
    """
    rendezvous: Any = importlib.import_module("torch.distributed.rendezvous")  # a function shadows this module

    def store(*, port: int, is_master: bool = False, **options: Any) -> TCPStore:
        if is_master:
            options["master_listen_fd"] = socket.create_server((LOOPBACK, port), backlog=1024).detach()
        return TCPStore(port=port, is_master=is_master, **options)

    TCPStore, rendezvous.TCPStore = rendezvous.TCPStore, store  # noqa: N806
    hide_manager_server()
    os.environ["MASTER_ADDR"] = LOOPBACK
    for backend in ("GLOO", "NCCL"):
        os.environ.setdefault(f"{backend}_SOCKET_IFNAME", LOOPBACK_INTERFACE)


def hide_manager_server(port: int = 0) -> None:
    """Make TorchFT's manager listen on loopback, by default on a free port.

    TorchFT 0.2 listens on all interfaces, where anyone can ask it to end the process.
    """
    manager: Any = importlib.import_module("torchft.manager")
    server = manager.ManagerServer
    manager.ManagerServer = lambda **options: server(**options | {"bind": f"{LOOPBACK}:{port}"})


def reach_managers(reach: Callable[[str, Callable[[str], Any]], Any]) -> None:
    """Make TorchFT get each client of a manager from ``reach(url, connect)``. TorchFT 0.2 knows only plain HTTP."""
    manager: Any = importlib.import_module("torchft.manager")
    connect = manager.ManagerClient

    class Client:
        """Unlike TorchFT's own class, this one allows weak references."""

        def __init__(self, url: str, **options: Any) -> None:
            self._client = connect(url, **options)

        def __getattr__(self, name: str) -> Any:
            return getattr(self._client, name)

    manager.ManagerClient = lambda url, **options: reach(url, functools.partial(Client, **options))


def edit_hydra_files(edit: Callable[[Any, str], dict[str, Any]]) -> None:
    """Pass the content and name of each file through ``edit`` before the current Hydra instance merges it.

    Hydra 1.3 has no public hook between placing a file in its package and merging it.
    """
    from hydra.core.global_hydra import GlobalHydra
    from omegaconf import OmegaConf

    loader = GlobalHydra.instance().config_loader()
    load = loader._load_single_config

    def load_edited(default: Any, repo: Any) -> Any:
        file = copy.copy(load(default, repo))
        content = OmegaConf.to_container(file.config)
        if isinstance(content, dict) and (edited := edit(content, default.config_path)) != content:
            file.config = OmegaConf.create(edited)
        return file

    loader._load_single_config = load_edited


def use_huge_pages() -> None:
    """Make torch put large CPU tensors in huge pages, unless the user has decided. Call it before any tensor exists.

    Each step allocates its gradients again, and then has a third to a tenth of the page faults.
    """
    import torch

    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
    torch.empty(1)  # torch 2.13 reads the variable at its first allocation, and a fork gets another environment
