"""Monarch's sockets keep other users out, and still carry the messages of its processes."""

import asyncio
import json
import os
import socket
import subprocess
import sys
import uuid

import psutil
import pytest

from monarch_titan import upstream
from monarch_titan.host import host_agent, monarch_worker
from monarch_titan.launch.agents import certificates
from monarch_titan.upstream import monarch_sockets
from tests.support.interpreter import python
from tests.support.programs import other_user

PROGRAM = f"""
import subprocess, sys, psutil
from monarch_titan import upstream
upstream.set_monarch_environment()
from monarch.actor import Actor, context, enable_transport, endpoint, this_host

class Echo(Actor):
    @endpoint
    def echo(self, size):
        return bytes(size)

START
names = {{each.laddr for each in psutil.Process().net_connections("unix") if each.laddr.startswith("@")}}
subprocess.run([sys.executable, {other_user.__file__!r}, *names])
procs = this_host().spawn_procs()
assert len(procs.spawn("echo", Echo).echo.call_one(10**7).get(timeout=60)) == 10**7
procs.stop().get(timeout=60)  # Monarch may exit with 1 if a process ends while its exit handler stops the host
"""


def admitted(*start):
    """Return for each abstract socket of a program whether it admits another user. The program also runs an actor."""
    if os.geteuid() != 0:
        pytest.skip("only root can become another user")
    return json.loads(python(PROGRAM.replace("START", "\n".join(start))))


def test_monarch_has_a_socket_for_all_users_whatever_its_transport():
    start = 'enable_transport(f"ipc://{upstream.socket_folder()}/own")', "context()"
    assert admitted(*start) == [True], "Monarch keeps other users out now: delete the relay in monarch_sockets.py."


def test_private_monarch_admits_no_other_user_also_for_a_second_run():
    call = f"upstream.{upstream.listen_privately.__name__}()"
    assert admitted(call, call) == [False]


def test_transport_that_a_job_has_chosen_stays():
    start = 'enable_transport("tcp://127.0.0.1:0")', "upstream.listen_privately()"
    assert admitted(*start, f"upstream.{upstream.guard_client.__name__}()") == [False]


def test_monarch_that_a_program_has_started_keeps_working():
    assert admitted("context()", "upstream.listen_privately()") == [True, True]


CALLER = """
import socket, sys
print(flush=True)
while True:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as each:
        each.connect_ex(chr(0) + sys.argv[1][1:])
"""

BUSY_START = f"""
import subprocess, sys, time
from monarch_titan import upstream
upstream.set_monarch_environment()
from monarch.actor import context, enable_transport
from monarch_titan.upstream import monarch_sockets

enable_transport(f"ipc://{{upstream.socket_folder()}}/own")
context()
(name,) = monarch_sockets._abstract_names()
with subprocess.Popen([sys.executable, "-c", {CALLER!r}, name], stdout=subprocess.PIPE) as caller:
    try:
        caller.stdout.readline()
        time.sleep(0.1)
        upstream.guard_client()
    finally:
        caller.kill()
for _ in range(20):
    before = time.process_time()
    time.sleep(0.5)
    if (busy := time.process_time() - before) < 0.05:
        break
print(busy)
"""


def test_monarch_comes_to_rest_if_connections_arrive_while_its_socket_is_taken_over():
    assert float(python(BUSY_START)) < 0.05


STRANGER = f"""
import os, socket, sys
os.setuid({other_user.NOBODY})
connection = socket.socket(socket.AF_UNIX)
connection.connect(chr(0) + sys.argv[1][1:])
print(flush=True)
input()
"""

EARLY_STRANGER = f"""
import subprocess, sys, time
from monarch_titan import upstream
upstream.set_monarch_environment()
from monarch.actor import context, enable_transport
from monarch_titan.upstream import monarch_sockets

enable_transport(f"ipc://{{upstream.socket_folder()}}/own")
upstream.{upstream.refuse_messages.__name__}()
context()
(name,) = monarch_sockets._abstract_names()
accepted = lambda: sum(not monarch_sockets._listens(each) for each, _ in monarch_sockets._sockets_named(name))
command = [sys.executable, "-c", {STRANGER!r}, name]
with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as stranger:
    stranger.stdout.readline()
    while not accepted():
        time.sleep(0.01)
    upstream.guard_client()
    print(accepted())
    stranger.kill()
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_connections_of_another_user_are_closed_before_messages_are_taken():
    assert int(python(EARLY_STRANGER)) == 0


SLOW_WORKER = """
import os, sys
from monarch_titan.host import monarch_worker
from monarch_titan.upstream import monarch_sockets

def late(*arguments, take_over=monarch_sockets._take_over):
    print(flush=True)
    input()
    take_over(*arguments)

monarch_sockets._take_over = late
monarch_worker.main(sys.argv[1], str(os.dup(2)))
"""

EARLY_CLIENT = f"""
import subprocess, sys, psutil
from monarch_titan import upstream
upstream.set_monarch_environment()
from monarch.actor import attach_to_workers

url = f"ipc://{{upstream.socket_folder()}}/worker"
command = [sys.executable, "-c", {SLOW_WORKER!r}, url]
with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
    try:
        worker.stdout.readline()
        attached = attach_to_workers(ca="trust_all_connections", workers=[upstream.worker_address(url)]).initialized
        try:
            attached.get(timeout=2)
        except TimeoutError:
            print("refused")
        print(file=open(worker.stdin.fileno(), "w", closefd=False), flush=True)
        attached.get(timeout=60)
        print("served")
    finally:
        worker.kill()
"""


def test_worker_acts_on_no_message_before_its_socket_is_taken_over():
    assert python(EARLY_CLIENT).split() == ["refused", "served"]


LIMITS_OF_A_CLIENT = """
import os
os.environ["HYPERACTOR_CODEC_MAX_FRAME_LENGTH"] = "123456789"
from monarch_titan import upstream
upstream.set_monarch_environment()
from monarch.config import get_global_config
from monarch_titan.launch.agents import certificates
from monarch_titan.upstream import monarch_sockets

def show(*_):
    print(get_global_config()["codec_max_frame_length"])

monarch_sockets._drop_other_users = show
for _ in range(2):
    upstream.START
    show()
"""


@pytest.mark.parametrize(
    "start", ["listen_privately()", "listen_with_tls('127.0.0.1:0', certificates.of_controller('127.0.0.1'))"]
)
def test_controller_takes_no_message_before_its_socket_is_taken_over_and_then_has_the_users_limit(start):
    assert python(LIMITS_OF_A_CLIENT.replace("START", start)).split() == ["0", "123456789", "123456789"]


def test_worker_exits_if_it_cannot_keep_other_users_out(monkeypatch, capsys):
    def taken(url):
        raise OSError("Address already in use")

    monkeypatch.setattr(upstream, upstream.guard_worker.__name__, taken)
    monkeypatch.setattr(os, "_exit", sys.exit)
    with pytest.raises(SystemExit, match="1"):
        monarch_worker._guard("tls://127.0.0.1:1", -1)
    assert "cannot close its socket to other users" in capsys.readouterr().err


def test_listener_that_a_child_still_holds_is_replaced_once_that_has_ended():
    name = f"@{uuid.uuid4().hex[:24]}"
    with (
        socket.create_server(f"\0{name[1:]}", family=socket.AF_UNIX) as old,
        subprocess.Popen(["sleep", "0.5"], pass_fds=[old.fileno()]),
        monarch_sockets._replace_listener(name) as new,
    ):
        assert new.getsockname() == f"\0{name[1:]}".encode() != old.getsockname()


def test_agent_gets_its_worker_only_once_other_users_are_kept_out():
    async def listeners():
        environment = os.environ | certificates.of_controller("127.0.0.1")
        async with host_agent._worker("127.0.0.1", set(), environment) as (_, worker):
            return [each.laddr for each in psutil.Process(worker.pid).net_connections("unix")]

    assert any(name.endswith("/idle") for name in asyncio.run(listeners()))  # it has replaced Monarch's listener
