"""How a command reaches a run that goes on."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import json
import os
import socket
import threading

import pytest

from monarch_titan.cli.main import main
from monarch_titan.control.folder import requests
from monarch_titan.control.folder.requests import RequestRefused


def ask(folder, obey, command=("scale", "3")) -> int:
    """The exit code of a command, given while a run occupies the folder that does so."""
    codes, (verb, *more) = [], command
    asking = threading.Thread(target=lambda: codes.append(main([verb, str(folder), *more])))

    async def live() -> None:
        with requests.lock_folder(folder):
            served = asyncio.create_task(requests.serve(folder, obey))
            await asyncio.sleep(0)
            asking.start()
            await asyncio.to_thread(asking.join)
            served.cancel()

    (folder / "events.jsonl").touch()
    asyncio.run(live())
    return codes[0]


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(requests, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(requests, "ANSWER_SECONDS", 5.0)


def test_run_is_asked_and_answers(tmp_path, capsys, impatient):
    asked = []
    assert ask(tmp_path, lambda question: asked.append(question) or "from 2 to 3 replicas") == 0
    assert ask(tmp_path, lambda question: asked.append(question) or "it ends", command=["stop"]) == 0
    assert asked == [{"replicas": 3}, {"stop": True}]
    assert capsys.readouterr().out == "monarch-titan: from 2 to 3 replicas\nmonarch-titan: it ends\n"
    assert {path.name for path in tmp_path.iterdir()} == {"events.jsonl", "run.lock"}


def test_request_that_cannot_be_read_does_not_keep_others_from_an_answer(tmp_path, capsys, impatient):
    (tmp_path / "ask-0.request").mkdir()
    assert ask(tmp_path, lambda question: f"{question['replicas']} replicas") == 0
    assert capsys.readouterr().out == "monarch-titan: 3 replicas\n"


def test_refusal_is_a_line_and_exit_code_2(tmp_path, capsys, impatient):
    def refuse(question):
        raise RequestRefused(f"not {question['replicas']}.")

    assert ask(tmp_path, refuse) == 2
    assert capsys.readouterr().err == "monarch-titan: error: not 3.\n"


def test_folder_without_a_run_is_refused(tmp_path, capsys):
    assert main(["scale", str(tmp_path / "none"), "3"]) == 2
    assert "none must be the dump_folder of a run." in capsys.readouterr().err


def test_run_that_is_over_is_refused(tmp_path, capsys):
    with requests.lock_folder(tmp_path):
        (tmp_path / "events.jsonl").touch()
    assert main(["scale", str(tmp_path), "3"]) == 2
    assert "is over." in capsys.readouterr().err


def test_run_that_does_not_answer_is_told_so(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(requests, "ANSWER_SECONDS", 0.1)
    (tmp_path / "events.jsonl").touch()
    with requests.lock_folder(tmp_path):
        assert main(["scale", str(tmp_path), "3"]) == 2
    assert (
        f"gave no answer within 0.1 s, and nothing was changed; to stop the run, send SIGTERM to its controller, "
        f"process {os.getpid()} on {socket.gethostname()}." in capsys.readouterr().err
    )
    assert not list(tmp_path.glob("ask-*")), "the question is withdrawn"


@pytest.mark.parametrize("command", [("scale", "3"), ("stop",)])
def test_full_disk_is_one_line_that_names_the_process(tmp_path, capsys, monkeypatch, command):
    def refuse(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", refuse)
    assert ask(tmp_path, str, command) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert f"No space left on device; to stop the run, send SIGTERM to its controller, process {os.getpid()} " in line
    assert not list(tmp_path.glob("ask-*"))


def test_question_of_an_earlier_run_is_not_answered(tmp_path, impatient):
    (tmp_path / "ask-0.request").write_text(json.dumps({"replicas": 9}))
    asked = []
    assert ask(tmp_path, lambda question: asked.append(question) or "done") == 0
    assert asked == [{"replicas": 3}]


def test_folder_is_one_runs(tmp_path):
    with (
        requests.lock_folder(tmp_path),
        pytest.raises(requests.InUse, match=r"process \d+"),
        requests.lock_folder(tmp_path),
    ):
        pass
    with requests.lock_folder(tmp_path):
        pass


def test_folder_that_cannot_be_locked_is_written_in_all_the_same(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", refuse)
    with requests.lock_folder(tmp_path):
        assert requests.is_running(tmp_path)
