"""The only place that touches private or version-pinned APIs of the libraries underneath.

Each says why it is here and until when; a contract test, mostly in ``tests/unit/test_upstream.py``, fails when it is no
longer needed. It is a long file because there is no other one for this.
"""

from __future__ import annotations

import atexit
import contextlib
import copy
import functools
import importlib
import logging
import multiprocessing
import os
import re
import shutil
import signal
import socket
import sys
import tempfile
import types
from collections.abc import Callable, Generator, Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    import torch
    import torchft

M = TypeVar("M", bound="torchft.Manager")

MONARCH_POLL = "HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY"
ORPHANED, UNWATCHED = "HYPERACTOR_MESH_ORPHAN_TIMEOUT", "HYPERACTOR_MESH_SUPERVISION_WATCHDOG_TIMEOUT"
FORKED_POLL = "60s"
"""Where fork servers say at once how a process ended, Monarch asks only for the sake of frozen actors. Version 0.7
keeps 10 kB a replica each time: with the interval below, gigabytes a day."""

MONARCH_ENVIRONMENT = {
    # How often Monarch asks whether its processes live and how they ended, for an eighth of a core with four replicas.
    # 10 s by default: most of a recovery would be waiting.
    MONARCH_POLL: "500ms",
    # How long a process may take to answer. Whoever does not is taken for dead: with 1 s, 32 trainers on two cores made
    # Monarch give up processes that were merely busy. Deaths on the host of the one who watches are seen at once anyway
    # (actors/watch.py); this is for other hosts and for frozen processes.
    "HYPERACTOR_MESH_GET_PROC_STATE_MAX_IDLE": "10s",
    "HYPERACTOR_MESH_GET_ACTOR_STATE_MAX_IDLE": "10s",
    # How long a process that is told to stop may take before it is killed. 10 s by default.
    "HYPERACTOR_PROCESS_EXIT_TIMEOUT": "2s",
    # An actor that nobody has asked for so long takes itself for an orphan and ends. By default it is 60 s, as often as
    # FORKED_POLL has it asked: the first question that was a moment late ended a replica that was sound.
    ORPHANED: "10m",
    # A mesh of which nothing was heard for so long is taken for lost. 2 minutes by default: two questions.
    UNWATCHED: "5m",
}


STARTING_HERE = dict.fromkeys(
    (
        "HYPERACTOR_HOST_SPAWN_READY_TIMEOUT",
        "HYPERACTOR_MESH_PROC_SPAWN_MAX_IDLE",
        "HYPERACTOR_MESH_ACTOR_SPAWN_MAX_IDLE",
    ),
    "5m",
)
"""How long processes may take to start where all are on this machine. With Monarch's 30 s, a run with many ranks on few
cores never began. A process that dies while it starts is noticed at once in any case; a host that dies is not."""

TORCHFT_ENVIRONMENT = (
    "TORCHFT_MANAGER_PORT",
    "TORCHFT_TIMEOUT_SEC",
    "TORCHFT_QUORUM_TIMEOUT_SEC",
    "TORCHFT_CONNECT_TIMEOUT_SEC",
    "TORCHFT_QUORUM_RETRIES",
)
"""Variables that win over what TorchFT 0.2 is told. With one port for all replicas of a host, as TorchFT's examples
export it, only one of them starts."""

LOOPBACK, LOOPBACK_INTERFACE = "127.0.0.1", "lo" if sys.platform == "linux" else "lo0"

WORKERS_LOOK_SECONDS = 1.0
"""How often a dataloader's worker that waits looks whether its trainer still lives: a replica may be relaunched within
torch's own 5 s."""

CONTEXT_PARALLEL_BLOCK = 128
"""Tokens: torch 2.14 makes masks for context parallelism only where each rank's share of a sequence is whole blocks."""


def set_monarch_environment(*, forks: bool = False, here: bool = False) -> None:
    """Set Monarch's supervision knobs, unless the user has, and leave TorchFT's to the configuration.

    Monarch 0.7 reads them once, when it is imported, and children inherit them: call this before the first import.

    Args:
        forks: whether a fork server starts all processes.
        here: whether all processes are on this machine.
    """
    for name in TORCHFT_ENVIRONMENT:
        os.environ.pop(name, None)
    # Else torch looks for NVIDIA's devices by a call after which no fork can use them, the fork server's trainers too.
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    # TorchFT's servers end at a line that they cannot print, as on a full disk, and no quorum forms any more.
    os.environ.setdefault("RUST_LOG", "error")
    # Where Monarch makes the sockets of processes. Systemd removes the user's own folder when they log out, and no
    # replica would come back any more.
    os.environ["XDG_RUNTIME_DIR"] = socket_folder()
    if "monarch" in sys.modules:
        return
    chosen = ({MONARCH_POLL: FORKED_POLL} if forks else {}) | (STARTING_HERE if here else {})
    for name, value in (MONARCH_ENVIRONMENT | chosen).items():
        os.environ.setdefault(name, value)


TLS = "HYPERACTOR_TLS_CERT", "HYPERACTOR_TLS_KEY", "HYPERACTOR_TLS_CA"
"""Variables with the files that Monarch 0.7 encrypts with, where its addresses say so."""


@functools.cache
def socket_folder() -> str:
    """A folder for sockets, for as long as this process lives, mode 0700: who can connect to one can run code.

    Linux takes 107 bytes for a socket's path, more than the scratch folder of many a job leaves.
    """
    folder = tempfile.mkdtemp(prefix="monarch-titan-")
    if len(os.fsencode(folder)) > 70:
        os.rmdir(folder)
        folder = tempfile.mkdtemp(prefix="monarch-titan-", dir="/tmp")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return folder


def monarch_scheme(environment: Mapping[str, str]) -> str:
    """How addresses of Monarch's workers begin for processes with these variables."""
    return "tls" if TLS[0] in environment else "tcp"


def monarch_bootstrap_main() -> None:
    """Run the main function of a Monarch process in this process.

    Monarch 0.7 starts its processes with ``python -m``; the fork server needs the same function without a new
    interpreter, and Monarch has no public name for it.
    """
    from monarch._src.actor.bootstrap_main import invoke_main

    invoke_main()


def read_process_report(report: str) -> tuple[int | None, int | None]:
    """Rank and exit code out of what Monarch reports of a dead process; None for what the report does not say.

    Monarch 0.7 has no structured form of it.
    """
    place = re.search(r"\{(?:'hosts': (\d+)/\d+, )?'gpus': (\d+)/(\d+)\}", report)
    code = 0 if "process exited cleanly" in report else None
    if killed := re.search(r"Killed\(sig=(\d+)", report):
        code = -int(killed[1])
    elif stopped := re.search(r"(?:Stopped\(exit(?:_code)?=|non-zero code )(-?\d+)", report):
        code = int(stopped[1])
    return int(place[1] or 0) * int(place[3]) + int(place[2]) if place else None, code


def describe_exit(code: int) -> str:
    """How a process ended, in words; negative codes are signals, as in ``subprocess``."""
    if code >= 0:
        return f"its process exited with code {code}"
    names = {number.value: number.name for number in signal.Signals}
    return f"killed by {names.get(-code, f'signal {-code}')}"


def accelerator() -> str | None:
    """The accelerator's device type as torch names it (``cuda`` also for ROCm), or None on a CPU machine."""
    import torch

    found = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    return found.type if found is not None else None


def can_be_forked() -> bool:
    """Whether a fork of this process can use its accelerator, whose driver must not have been touched before.

    torch knows it in the child only, and says it by a private name.
    """
    import torch

    if (kind := accelerator()) is None:
        return True
    module = torch.get_device_module(kind)
    if not (child := os.fork()):
        os._exit(bool(module._is_in_bad_fork()))
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def hide_accelerators() -> None:
    """Have this process and all that it starts train on the CPU. Call it before torch is imported."""
    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["HIP_VISIBLE_DEVICES"] = "-1"


def nccl_is_rewritten() -> bool:
    """Whether torch has the NCCL backend of version 2.15, of which no abort was tried between replicas on GPUs."""
    import torch
    from packaging.version import Version

    return Version(torch.__version__) >= Version("2.15.0.dev0")


@contextlib.contextmanager
def without_remarks() -> Generator[None]:
    """Keep a program that has not set up logging from printing what libraries remark on configurations.

    TorchTitan 0.3 logs to the root logger, and warns of a default of its own for each configuration that is made.
    """
    root, pytree, nowhere = logging.getLogger(), logging.getLogger("torch.utils._pytree"), logging.NullHandler()
    level = pytree.level

    def worth_reading(record: logging.LogRecord) -> bool:
        return not str(record.msg).startswith("initial_load_model_only=True has no effect")

    root.addHandler(nowhere)
    root.addFilter(worth_reading)
    pytree.setLevel(logging.ERROR)  # torchao on torch 2.13 is warned about at import
    try:
        yield
    finally:
        pytree.setLevel(level)
        root.removeFilter(worth_reading)
        root.removeHandler(nowhere)


class QuorumClient:
    """TorchFT's quorum client with quorum ids that stay unique when the lighthouse is restarted.

    The lighthouse of TorchFT 0.2 counts quorums from 1 after each start, and managers reconfigure their process
    group only when the id changes, under a store prefix made of the id: after a restart an old group could pass for
    the new one. The controller announces each restart (``lighthouse_attempt``) before the new lighthouse exists, so
    that all ranks of all replicas shift the ids of the same quorum by the same amount.

    Args:
        formed: called with the names of a quorum's replicas before the manager connects with them; the manager keeps
            them to itself.
    """

    IDS_PER_LIGHTHOUSE = 1_000_000

    def __init__(
        self, manager: torchft.Manager, lighthouse_attempt: Callable[[], int], formed: Callable[[list[str]], None]
    ) -> None:
        self._attempt, self._formed = lighthouse_attempt, formed
        self.quorum_id = 0
        self.heal = False
        self._client = manager._client
        manager._client = self  # type: ignore[assignment]

    def _quorum(self, **request: Any) -> types.SimpleNamespace:
        result = self._client._quorum(**request)
        names = [name for name in dir(result) if not name.startswith("_")]
        quorum = types.SimpleNamespace(**{name: getattr(result, name) for name in names})
        # After the answer: the lighthouse may have been restarted while we waited for it.
        quorum.quorum_id += self._attempt() * self.IDS_PER_LIGHTHOUSE
        self.quorum_id, self.heal = quorum.quorum_id, quorum.heal
        # TorchFT makes each name unique with a suffix of its own.
        self._formed([replica_id.partition(":")[0] for replica_id in quorum.replica_ids])
        return quorum

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


def traces_are_optional(manager: type[M]) -> type[M]:
    """Have a class of TorchFT's managers do without a folder for PyTorch's traces that cannot be made.

    TorchFT 0.2 makes one for each quorum, while it joins it: on a full disk none would ever commit.
    """
    make_folder = manager._update_fr_path

    def make_folder_if_possible(self: torchft.Manager) -> None:
        with contextlib.suppress(OSError):
            make_folder(self)

    manager._update_fr_path = make_folder_if_possible  # type: ignore[method-assign]
    return manager


def root_of(error: BaseException) -> BaseException:
    """What went wrong on the first rank, where a checkpoint was not written or read: torch's own error, which is no
    Exception, names the ranks."""
    cause, _ = next(iter(getattr(error, "failures", {}).values()), (error, None))
    return cause


def install_loaded_positions() -> None:
    """Have a streamed dataset that was told where to go on from say that it is there.

    Until it is read from, datasets 4.7 says where it was before, or its beginning. TorchTitan saves that, and a replica
    that heals, or whose shard others have read, is to go on from it.
    """
    from datasets import IterableDataset

    told = IterableDataset.load_state_dict
    if told.__module__ == __name__:
        return

    def load_state_dict(self: IterableDataset, state_dict: dict[str, Any]) -> None:
        told(self, state_dict)
        self._state_dict = copy.deepcopy(state_dict)

    IterableDataset.load_state_dict = load_state_dict


def end_timers_with_what_they_time() -> None:
    """Have a timer of TorchFT's do nothing once what it is for has ended.

    TorchFT 0.2 leaves it running where a collective fails, and then it aborts the next group, which is sound.
    """
    from torchft import futures

    manager = futures._TIMEOUT_MANAGER
    begin = manager.context_timeout
    if begin.__module__ == __name__:
        return

    @contextlib.contextmanager
    def context_timeout(callback: Callable[[], None], timeout: timedelta) -> Generator[None]:
        runs = True
        try:
            with begin(lambda: callback() if runs else None, timeout):
                yield
        finally:
            runs = False

    manager.context_timeout = context_timeout  # type: ignore[method-assign]


@contextlib.contextmanager
def errors_are_ours() -> Generator[None]:
    """Around the making of a group of NCCL's whose errors must not end the process.

    A group reads how it treats them from the environment when it is made. TorchTitan 0.3 asks for the end of the
    process, which is right inside a replica: across replicas a peer's death is no reason to die.
    """
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    before = os.environ.get(name)
    os.environ[name] = "0"
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before


class FsdpGroup:
    """The parameters of an FSDP module that travel in one message: one group a mesh, so two in a layer with experts.

    torch 2.13 and 2.14 let one set how a group communicates only through modules that have a single group, and have no
    public word for what a message holds.
    """

    def __init__(self, group: Any) -> None:
        self._group = group

    @staticmethod
    def of(module: Any) -> list[FsdpGroup]:
        """The groups of an ``FSDPModule``, of which one without parameters of its own has none."""
        return [FsdpGroup(group) for group in module._get_fsdp_state()._fsdp_param_groups]

    @property
    def ranks(self) -> int:
        """Ranks that share the parameters out among themselves."""
        return getattr(self._group.mesh_info, "shard_mesh_size", 1)

    def parameters(self) -> list[tuple[torch.nn.Module, str, torch.nn.Parameter]]:
        """Each parameter with the module that has it and its name there, in the order in which messages hold them."""
        infos = [(param._module_info, param.sharded_param) for param in self._group.fsdp_params]
        return [(info.module, info.param_name, parameter) for info, parameter in infos]

    def shard_numels(self) -> list[int]:
        """Elements of each parameter that a rank's part of a message holds now, padding included.

        Fewer in an all-gather after a forward pass that has resharded over fewer ranks. Other than messages hold where
        :attr:`transforms` is true.
        """
        resharded = [getattr(param, "_sharded_post_forward_param_data", None) for param in self._group.fsdp_params]
        kept = [param._sharded_param_data for param in self._group.fsdp_params]
        return [(ours if less is None else less).numel() for ours, less in zip(kept, resharded, strict=True)]

    @property
    def transforms(self) -> bool:
        """True where a parameter decides itself what is gathered of it, as torchao's do."""
        return any(hasattr(param._sharded_local_tensor, "fsdp_pre_all_gather") for param in self._group.fsdp_params)

    def set_all_gather(self, all_gather: Callable[..., Any]) -> None:
        self._group._all_gather_comm = all_gather

    def set_reduce_scatter(self, reduce_scatter: Callable[..., Any]) -> None:
        """Set it, and have gradients summed by it and divided by FSDP, so that it is asked for sums only."""
        self._group._reduce_scatter_comm = reduce_scatter
        self._group.force_sum_reduction_for_comms = True


def all_to_all_rows(
    rows: torch.Tensor, output_sizes: list[int], input_sizes: list[int], group: torch.distributed.ProcessGroup
) -> torch.Tensor:
    """Rows from each rank of a group, for as many of ours to each; not differentiable.

    The form of the collective that torch.compile can see and that TorchTitan's selective checkpointing keeps the result
    of; torch has it, like TorchTitan itself uses it, only in a private module.
    """
    from torch.distributed._functional_collectives import all_to_all_single, wait_tensor

    return wait_tensor(all_to_all_single(rows, output_sizes, input_sizes, group))


def in_backward() -> bool:
    """True while autograd computes gradients, where torch has a public word for this only in hooks of modules."""
    import torch

    return torch._C._current_graph_task_id() != -1


def end_workers_with_their_trainer() -> None:
    """Have a dataloader's worker process see that its trainer is gone. Call it there, before torch's loop begins.

    Torch 2.13 asks whether its parent is another one than before. Monarch has workers forked from a server, which stays
    as long as they do: they would outlive every trainer.
    """
    import torch.utils.data._utils.worker as of_torch
    import torchdata.stateful_dataloader.worker as of_torchdata

    def is_alive(_: object) -> bool:
        trainer = multiprocessing.parent_process()
        return trainer is not None and trainer.is_alive()

    of_torch.ManagerWatchdog.is_alive = is_alive  # type: ignore[method-assign]
    for module in (of_torch, of_torchdata):
        module.MP_STATUS_CHECK_INTERVAL = WORKERS_LOOK_SECONDS


def stay_on_this_machine() -> None:
    """Have what this process serves be reachable from this machine only, the stores and managers of all its libraries.

    By default they listen on all interfaces, where anybody can end trainers and fetch the model.
    """
    import torchft.manager as manager

    rendezvous: Any = importlib.import_module("torch.distributed.rendezvous")  # a function has this name, too

    def store(*, port: int, is_master: bool = False, **options: Any) -> TCPStore:
        if is_master:
            options["master_listen_fd"] = socket.create_server((LOOPBACK, port), backlog=1024).detach()
        return TCPStore(port=port, is_master=is_master, **options)

    def manager_server(*, bind: str, **options: Any) -> ManagerServer:
        return ManagerServer(bind=f"{LOOPBACK}:{bind.rpartition(':')[2]}", **options)

    TCPStore, ManagerServer = rendezvous.TCPStore, manager.ManagerServer  # noqa: N806
    rendezvous.TCPStore, manager.ManagerServer = store, manager_server  # type: ignore[misc]
    os.environ["MASTER_ADDR"] = LOOPBACK
    for backend in ("GLOO", "NCCL"):
        os.environ.setdefault(f"{backend}_SOCKET_IFNAME", LOOPBACK_INTERFACE)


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
