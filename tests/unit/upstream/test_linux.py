"""The calls of Linux that some builds of Python lack. ``tests/installed`` compares the package with such a build."""

import os
import select
import socket
import subprocess

import pytest

from monarch_titan import upstream


def test_descriptor_of_a_process_shows_its_exit():
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process,
        open(upstream.pidfd_open(process.pid), "rb") as file,
    ):
        waiting = select.poll()
        waiting.register(file)
        assert not waiting.poll(0)
        process.stdin.close()
        assert waiting.poll(30_000)
    with pytest.raises(ProcessLookupError):
        upstream.pidfd_open(process.pid)


def test_file_in_memory_has_its_name_and_is_not_inherited():
    with open(upstream.memfd_create("slot"), "r+b") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:slot")
        assert not os.get_inheritable(file.fileno())
    with pytest.raises(OSError, match="Invalid argument"):
        upstream.memfd_create("long" * 100)


def test_backlog_is_at_least_that_of_this_build():
    assert upstream.LISTEN_BACKLOG >= socket.SOMAXCONN
