"""A client without the run's secret. It tries the ports that a test names, and prints what each has let it do.

``python -m tests.support.programs.stranger ATTEMPT,... ADDRESS:PORT...``, in a network namespace of the test.
"""

import contextlib
import json
import os
import socket
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from torchft.coordination import LighthouseClient, ManagerClient

from monarch_titan.control.in_memory_checkpoint_rules import StoreAddress
from monarch_titan.launch.agents import certificates
from monarch_titan.launch.network.probe import ProbeAddress
from monarch_titan.replica.relay import run_tls
from monarch_titan.snapshots.connection import connect

SECONDS = 2


def quorum(address, port):
    timeout = timedelta(seconds=SECONDS)
    LighthouseClient(f"http://{address}:{port}", timeout).heartbeat("stranger", timeout)
    return True


def manager(address, port):
    timeout = timedelta(seconds=SECONDS)
    return ManagerClient(f"http://{address}:{port}", timeout)._checkpoint_metadata(0, timeout)


def http(address, port):
    return answer(address, port, b"GET /status HTTP/1.0\r\n\r\n").startswith(b"HTTP")


def agent(address, port):
    return b"session" in answer(address, port, b'{"word": "guess", "job": null, "place": null, "host": "x"}\n')


def probe(address, port):
    with ProbeAddress(address, port, "guess").connect("interfaces", SECONDS) as (_, interfaces):
        return isinstance(interfaces, list)


def state(address, port):
    with connect(StoreAddress(address, port), "guess", SECONDS) as connection:
        connection.send(verb="status")
        return connection.receive_signed()


def answer(address, port, request):
    with socket.create_connection((address, port), SECONDS) as stream:
        stream.sendall(request)
        return stream.recv(4096)


def tls(address, port):
    """With the environment's certificate, or else a new one. A server that accepts it waits for a request."""
    context = run_tls(server=False)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection((address, port), SECONDS) as plain, context.wrap_socket(plain) as stream:
        stream.settimeout(2 * SECONDS)
        with contextlib.suppress(TimeoutError):
            return stream.recv(1)
    return True


ATTEMPTS = {attempt.__name__: attempt for attempt in (quorum, manager, http, agent, probe, state, tls)}


def allowed(target, attempts):
    address, _, port = target.rpartition(":")
    found = []
    for name in attempts:
        with contextlib.suppress(Exception):
            found += [name] if ATTEMPTS[name](address, int(port)) else []
    return found


if __name__ == "__main__":
    attempts, targets = sys.argv[1].split(",") if sys.argv[1] else list(ATTEMPTS), sys.argv[2:]
    os.environ.update(certificates.of_controller("127.0.0.1") | os.environ)
    with ThreadPoolExecutor(len(targets)) as threads:
        found = threads.map(lambda target: allowed(target, attempts), targets)
        print(json.dumps(dict(zip(targets, found, strict=True))))
