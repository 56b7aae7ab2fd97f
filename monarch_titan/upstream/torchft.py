"""TorchFT's variables, quorum ids, traces and connections to managers, for 0.2 and the nightlies after it.

The nightlies also take torch's own reconfigurable groups (torch 2.14 and newer). Once these are the oldest versions,
such a group could replace ``AbortableNCCL.configure``, ``connect_nccl`` and the two adapters here, if its store
can stay off other interfaces. ``NcclCommunicator`` and ``AbortableGloo`` would stay: they end a collective when the
controller reports a peer's failure.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import operator
import types
import zlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    import torchft

M = TypeVar("M", bound="torchft.Manager")

TORCHFT_ENVIRONMENT = (
    "TORCHFT_MANAGER_PORT",
    "TORCHFT_TIMEOUT_SEC",
    "TORCHFT_QUORUM_TIMEOUT_SEC",
    "TORCHFT_CONNECT_TIMEOUT_SEC",
    "TORCHFT_QUORUM_RETRIES",
)
"""Variables that override the arguments of TorchFT 0.2. TorchFT's examples export a fixed port, with which only one
replica per host can start."""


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
        ask: runs each request for a quorum, which nothing in TorchFT can interrupt, and returns its result.
    """

    IDS_PER_LIGHTHOUSE = 1_000_000

    def __init__(
        self,
        manager: torchft.Manager,
        lighthouse_attempt: Callable[[], int],
        formed: Callable[[list[str]], None],
        ask: Callable[[Callable[[], Any]], Any] = operator.call,
    ) -> None:
        self._attempt = lighthouse_attempt
        self._formed = formed
        self._ask = ask
        self.quorum_id = self.group_id = 0
        self.heal = False
        self._client = manager._client
        manager._client = self  # type: ignore[assignment]
        self._last = types.SimpleNamespace()
        if hasattr(manager, "_reconfigure_pg"):
            self._keep_stores(manager)

    def _keep_stores(self, manager: Any) -> None:
        """Make a manager that is newer than 0.2 call its group's ``configure``, with the quorum's store.

        Otherwise each rank would open a store of its own for its handle, on all interfaces.
        """
        group = manager._pg
        name = manager._replica_id
        rank = manager._group_rank
        size = manager._group_world_size
        number_of = importlib.import_module("torchft.manager").extract_trailing_digits

        def configure(group_id: int, _handles: list[str]) -> None:
            last = self._last
            ranks = [number_of(each.partition(":")[0]) * size + rank for each in last.replica_ids]
            store = f"{last.store_address}/torchft/{group_id}/{rank}"
            group.configure(store, name or "0", last.replica_rank, last.replica_world_size, group_id, rank, size, ranks)

        group.get_reconfigure_handle = str
        manager._reconfigure_pg = configure

    def _quorum(self, **request: Any) -> types.SimpleNamespace:
        result = self._ask(functools.partial(self._client._quorum, **request))
        names = [name for name in dir(result) if not name.startswith("_")]
        quorum = self._last = types.SimpleNamespace(**{name: getattr(result, name) for name in names})
        # Read the attempt only now: the lighthouse may have restarted during the request.
        self.quorum_id = quorum.quorum_id + self._attempt() * self.IDS_PER_LIGHTHOUSE
        self.heal = quorum.heal
        members = zlib.crc32(" ".join(quorum.replica_ids).encode()) % 2**24
        self.group_id = quorum.quorum_id = self.quorum_id * 2**24 + members
        # TorchFT appends a unique suffix to each name.
        self._formed([replica_id.partition(":")[0] for replica_id in quorum.replica_ids])
        return quorum

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


def connect_group(group: Any, store: str, replica_id: str, rank: int, world_size: int, *traced: Any) -> None:
    """Connect one of TorchFT's own process groups through a store, as ``configure`` does in TorchFT 0.2.

    Args:
        traced: the further arguments of ``configure``, which only name the group in traces.
    """
    if hasattr(group, "configure"):
        group.configure(store, replica_id, rank, world_size, *traced)
        return
    options = importlib.import_module("torchft.process_group").ReconfigureOptions()
    ids = (group._handle_id() if index == rank else "" for index in range(world_size))
    options.handles = [json.dumps({"id": each, "store": store, "global_rank": None}) for each in ids]
    group.reconfigure(options)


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
