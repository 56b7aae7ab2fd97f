"""What a host does for the processes of a run. The host agent provides it, or the controller of a local run."""

from __future__ import annotations

import socket
import threading
from pathlib import Path

from monarch_titan.host.watchdog import Watchdog
from monarch_titan.training.state.connection import Connection, Server, Verb, listening_socket, socket_path
from monarch_titan.training.state.store import Store


class HostServer:
    """Answers this host's processes on a Unix socket, and other hosts' requests for snapshots over TCP.

    Args:
        folder: the run's socket folder, which only its user can enter.
    """

    def __init__(self, folder: str, store: Store) -> None:
        self.path, self.store, self.watchdog = socket_path(folder), store, Watchdog()
        self._network_verbs: dict[str, Verb] = {"labels": store.labels, "read": store.read, "mirror": store.mirror}
        self.verbs: dict[str, Verb] = {
            **self._network_verbs,
            "keep": store.keep,
            "reserve": store.reserve,
            "write": store.write,
            "drop": store.drop,
            "listen": self._listen,
            "watch": self.watchdog.watch,
        }
        """The requests of this host's processes. An agent adds ``follow`` for each of its sessions."""
        self._network: Server | None = None
        self._lock = threading.Lock()
        listener = socket.create_server(self.path, family=socket.AF_UNIX, backlog=socket.SOMAXCONN)
        self._local = Server(listener, "", self.verbs)

    def _listen(self, connection: Connection, host: str, secret: str) -> None:
        """Serve other hosts that know the secret, and reply with the port."""
        with self._lock:
            self._network = self._network or Server(listening_socket(host), secret, self._network_verbs)
            self._network.secret = secret  # each controller has its own
        connection.send(port=self._network.port)

    def close(self) -> None:
        """Stop serving and free all snapshots."""
        for server in filter(None, (self._local, self._network)):
            server.close()
        self.store.close()
        Path(self.path).unlink(missing_ok=True)
