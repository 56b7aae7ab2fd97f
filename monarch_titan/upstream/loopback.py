"""Servers of torch and TorchFT that would listen on all interfaces."""

from __future__ import annotations

import importlib
import os
import socket
import sys
from typing import Any

LOOPBACK = "127.0.0.1"
LOOPBACK_INTERFACE = "lo" if sys.platform == "linux" else "lo0"


def bind_to_loopback() -> None:
    """Bind the stores, managers and process groups of this process to the loopback interface.

    By default they listen on all interfaces, which lets any host on the network kill trainers and fetch the model.
    """
    rendezvous: Any = importlib.import_module("torch.distributed.rendezvous")  # a function shadows this module

    def store(*, port: int, is_master: bool = False, **options: Any) -> TCPStore:
        if is_master:
            options["master_listen_fd"] = socket.create_server((LOOPBACK, port), backlog=1024).detach()
        return TCPStore(port=port, is_master=is_master, **options)

    TCPStore = rendezvous.TCPStore  # noqa: N806
    rendezvous.TCPStore = store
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
