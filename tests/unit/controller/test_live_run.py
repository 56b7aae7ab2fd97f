"""A live run is recognised from every host, whatever the file system does with locks."""

import asyncio
import errno
import os
import socket
import subprocess
import sys

import pytest

from monarch_titan.cli.main import main
from monarch_titan.control.folder import requests
from monarch_titan.runtime.shared_files import UnreadablePath
from tests.simulators.nfs.imitation import Imitation


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(requests, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(requests, "SIGN_OF_LIFE_SECONDS", 2.0)


@pytest.fixture(params=["shared", "local_flock", "local"])
def hosts(request, tmp_path):
    """The folder of a run that has begun, as its controller and as a login node see it."""
    (tmp_path / "server").mkdir()
    (tmp_path / "server/events.jsonl").write_text('{"event": "step"}\n')
    with Imitation(tmp_path / "server", locks=request.param) as imitation:
        yield imitation.mount(tmp_path / "controller"), imitation.mount(tmp_path / "login")


def is_refused(folder):
    try:
        with requests.lock_folder(folder):
            return False
    except requests.InUse:
        return True


def test_second_start_is_refused_and_stop_gets_its_answer(hosts, capsys):
    controller, login = hosts

    async def stop():
        serving = asyncio.create_task(requests.serve(controller, lambda _: "it stops"))
        code = await asyncio.to_thread(main, ["stop", str(login)])
        serving.cancel()
        return code

    with requests.lock_folder(controller):
        assert is_refused(login) and requests.is_running(login)
        assert (asyncio.run(stop()), capsys.readouterr().out) == (0, "monarch-titan: it stops\n")
        requests.require_still_ours(controller)
    assert not requests.is_running(login) and not is_refused(login)
    assert sorted(os.listdir(login)) == ["events.jsonl", "run.lock"]


def test_run_that_is_still_starting_says_so(hosts, capsys):
    with requests.lock_folder(hosts[0]):
        assert main(["stop", str(hosts[1])]) == 2
    assert "is starting or ending: repeat the command later; to stop the run, send SIGTERM" in capsys.readouterr().err


def test_lock_file_with_only_a_process_id_is_taken_over(hosts):
    """The folders of releases before 0.5.0 have it."""
    (hosts[0] / "run.lock").write_text("4711")
    assert not is_refused(hosts[1])


@pytest.mark.parametrize("where", ["here", "elsewhere", "a release"])
def test_killed_run_is_replaced_and_only_another_hosts_needs_a_wait(tmp_path, monkeypatch, capsys, where):
    monkeypatch.setattr(requests, "SIGN_OF_LIFE_SECONDS", 0.1)
    with subprocess.Popen([sys.executable, "-c", ""]) as process:
        pass
    host = {"here": f" on {socket.gethostname()}", "elsewhere": " on node7", "a release": ""}[where]
    (tmp_path / "run.lock").write_text(f"{process.pid}{host}")
    (tmp_path / "events.jsonl").write_text('{"event": "step"}\n{"event": "st')
    assert not requests.is_running(tmp_path)
    assert not is_refused(tmp_path)
    assert ("to see whether process" in capsys.readouterr().err) == (where != "here")
    assert sorted(os.listdir(tmp_path)) == ["events.jsonl", "run.lock"]


def test_of_two_starts_at_one_moment_the_earlier_gives_way(tmp_path):
    with requests.lock_folder(tmp_path):
        (tmp_path / "run.lock").write_text("12 on node7")
        with pytest.raises(requests.InUse, match="process 12 on node7"):
            requests.require_still_ours(tmp_path)
    assert (tmp_path / "run.lock").read_text() == "12 on node7"


def test_stop_that_was_carried_out_is_no_error_even_if_its_answer_is_lost(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(requests, "ANSWER_SECONDS", 1.0)

    def lose_answer(question):
        raise OSError("No space left on device")

    async def stop():
        serving = asyncio.create_task(requests.serve(tmp_path, lose_answer))
        code = await asyncio.to_thread(main, ["stop", str(tmp_path)])
        serving.cancel()
        return code

    with requests.lock_folder(tmp_path):
        assert asyncio.run(stop()) == 0
    assert "has probably taken the request, but its answer is lost" in capsys.readouterr().out


def test_start_that_cannot_ask_does_not_take_the_run_for_dead(tmp_path):
    (tmp_path / "run.lock").write_text("12 on node7")
    with Imitation(tmp_path) as imitation:
        imitation.fail("ask-")
        with pytest.raises(UnreadablePath):
            is_refused(tmp_path)
    assert (tmp_path / "run.lock").read_text() == "12 on node7"


def test_stop_that_fails_leaves_no_request(tmp_path, monkeypatch, capsys):
    def fail_for_folders(descriptor):
        if os.path.isdir(descriptor):
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fsync", fail_for_folders)
    (tmp_path / "run.lock").write_text("12 on node7")
    assert main(["stop", str(tmp_path)]) == 2
    assert "a request cannot be written" in capsys.readouterr().err and os.listdir(tmp_path) == ["run.lock"]


def test_stop_names_no_process_to_kill_if_the_run_seems_over(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(requests, "ANSWER_SECONDS", 0.1)
    (tmp_path / "run.lock").write_text("12 on node7")
    assert main(["stop", str(tmp_path)]) == 2
    assert capsys.readouterr().err.endswith("seems to be over: its controller holds no lock, and takes no request.\n")
