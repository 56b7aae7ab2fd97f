"""Forks of a rank's training thread."""

import contextlib
import os
import signal
import subprocess
import sys

RANK = """
import multiprocessing, os, signal, socket, time
from concurrent.futures import ThreadPoolExecutor
from monarch_titan import upstream
from monarch_titan.host.rank_forks import allow_forks

def train():
    allow_forks()
    server = socket.create_server(("127.0.0.1", 0))
    connection = socket.create_connection(server.getsockname())
    peer, _ = server.accept()
    ours, theirs = multiprocessing.Pipe()
    socket.setdefaulttimeout(20)
    worker = multiprocessing.Process(target=lambda: theirs.send("pipe"))
    worker.start()
    worker.join()
    print(worker.exitcode, ours.recv(), os.get_blocking(connection.fileno()))
    multiprocessing.Process(target=lambda: (theirs.send(1), time.sleep(120))).start()
    ours.recv()
    connection.close()
    print(peer.recv(1), flush=True)
    os.killpg(0, signal.SIGKILL)

upstream.after_worker_signal_handlers = lambda _: None  # it imports torch
multiprocessing.set_start_method("forkserver")
ThreadPoolExecutor(1).submit(train).result()
"""


def test_fork_needs_no_pickle_and_holds_no_connection(tmp_path):
    environment = os.environ | {"XDG_RUNTIME_DIR": str(tmp_path)}
    command = [sys.executable, "-c", RANK]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True) as rank:
        try:
            output, _ = rank.communicate(timeout=30)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)
    assert output.splitlines() == ["0 pipe True", "b''"]
