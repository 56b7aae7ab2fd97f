"""How a process died: its exit code, its log and out-of-memory kills."""

from __future__ import annotations

import asyncio
import subprocess
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from monarch_titan.control.failure_causes import FailureKind
from monarch_titan.host import processes
from monarch_titan.host.processes import HUNG, LAST_BYTES, LAST_LINES, MemoryKills, last_lines, out_of_memory_kills
from monarch_titan.replica import process_exit
from monarch_titan.replica.lighthouse import LighthouseProcess
from monarch_titan.replica.process_exit import DeadProcess, ProcessExits
from monarch_titan.replica.replica import RootCause
from monarch_titan.replica.replica_processes import ReplicaProcesses


def test_last_lines_are_those_that_say_something(tmp_path):
    log = tmp_path / "rank_0.log"
    log.write_bytes(b"old\n" * LAST_BYTES + "\n".join(f"line {n} " for n in range(9)).encode() + b"\n\n \n")
    assert last_lines(log) == [f"line {n}" for n in range(9 - LAST_LINES, 9)]


def test_colours_of_a_log_are_not_told(tmp_path):
    log = tmp_path / "rank_0.log"
    log.write_text("\x1b[38;2;180;60;0mgrad_norm: 0.9\x1b[39m\n\x1b[0m\n")
    assert last_lines(log) == ["grad_norm: 0.9"]


def test_log_that_is_cut_in_a_character_or_not_there_is_no_failure_of_its_own(tmp_path):
    log = tmp_path / "rank_0.log"
    assert last_lines(log) == []
    log.write_bytes("\u00fc".encode() * LAST_BYTES)
    assert len(last_lines(log)) == 1


def test_kernel_counts_the_processes_that_it_kills_for_memory():
    assert out_of_memory_kills() >= 0


def test_process_that_dies_is_not_told_of_memory_that_ran_out_long_ago(monkeypatch: pytest.MonkeyPatch):
    counted = 3
    monkeypatch.setattr(processes, "out_of_memory_kills", lambda: counted)
    monkeypatch.setattr(processes, "MEMORY_SECONDS", 0.01)
    kills = MemoryKills()
    assert not kills.any, "before there was a replica here"
    counted = 4
    assert kills.any

    async def forgotten() -> bool:
        forgetting = asyncio.create_task(kills.forget_old())
        while kills.any:
            await asyncio.sleep(0.01)
        return forgetting.cancel()

    assert asyncio.run(asyncio.wait_for(forgotten(), 10))


def fork_server(code, *, pid=1):
    """Return the services of a local run."""
    return SimpleNamespace(obstacle=str, exit_code=AsyncMock(return_value=code), fork_server=SimpleNamespace(pid=pid))


def agent(code):
    return SimpleNamespace(exit_code=AsyncMock(return_value=code))


@pytest.mark.parametrize(
    ("facts", "server", "hosts", "report", "cause"),
    [
        ({}, fork_server(-9), None, "Killed(sig=6", "killed by SIGKILL"),
        ({"exit_code": 0}, fork_server(-9), None, "", "its process exited with code 0"),
        ({"out_of_memory": True}, fork_server(-9), None, "", "killed by SIGKILL when its host had run out of memory"),
        ({"out_of_memory": True}, fork_server(-11), None, "", "killed by SIGSEGV"),
        ({}, fork_server(None, pid=None), None, "", "the fork server died, and all processes with it"),
        ({}, fork_server(None), None, "", "its process is gone"),
        ({}, None, agent(-11), "Killed(sig=6", "killed by SIGSEGV"),
        ({}, None, agent(None), "Killed(sig=6", "killed by SIGABRT"),
        ({"pid": None}, fork_server(-9), None, "Killed(sig=6", "killed by SIGABRT"),
    ],
)
def test_cause_comes_from_the_best_source(monkeypatch, facts, server, hosts, report, cause):
    monkeypatch.setattr(process_exit, "REPORT_SECONDS", 0.05)

    async def describe():
        exits = ProcessExits(server)
        exits.on_fault(SimpleNamespace(report=lambda: report))
        return (await exits.exit_of(DeadProcess(**{"pid": 7, **facts}), hosts)).cause

    assert asyncio.run(describe()) == cause


@pytest.mark.parametrize(
    ("facts", "tested"),
    [
        ({"cause": "ValueError: bad batch"}, False),
        ({"cause": "DistBackendError: connection reset"}, True),
        ({"cause": "DistBackendError: connection reset", "trained": True}, False),
        ({"cause": "in any words", "kind": FailureKind.HANG}, True),
        ({"cause": DeadProcess(pid=7, exit_code=-6)}, True),
        ({"cause": DeadProcess(pid=7, exit_code=HUNG)}, True),
        ({"cause": DeadProcess(pid=7, exit_code=-9)}, False),
    ],
)
def test_only_a_communication_failure_starts_a_link_test(facts, tested):
    hosts = SimpleNamespace(diagnose_links=AsyncMock(return_value="a bad link"))

    async def failure():
        processes = ReplicaProcesses(hosts, 1, ProcessExits(None), Mock(), None, on_order=Mock())
        return await processes._failure(RootCause(**{"rank": 0, "log": "", "last_lines": [], "trained": False} | facts))

    assert (asyncio.run(failure()).cause == "a bad link") == tested


def test_lighthouse_that_dies_while_it_starts_is_noticed_at_once():
    """Monarch would leave the call pending until its next poll."""

    async def start(child):
        async def die(*_):
            child.kill()
            await asyncio.Future()

        process = AsyncMock(return_value=(processes.pid_namespace(), child.pid))
        actor = SimpleNamespace(process=SimpleNamespace(call_one=process), start=SimpleNamespace(call_one=die))
        hosts = Mock(lost=asyncio.Future, **{"hosts.extent.labels": []})
        hosts.hosts.slice().spawn_procs.return_value = Mock(spawn=lambda *_: actor, stop=AsyncMock())
        lighthouse = LighthouseProcess(None, ProcessExits(fork_server(-9)), hosts)
        await asyncio.wait_for(lighthouse.start("", 0, 1, None), 20)

    with subprocess.Popen(["sleep", "60"]) as child, pytest.raises(process_exit.ActorDied, match="SIGKILL"):
        asyncio.run(start(child))


def test_last_lines_omit_routine_lines_of_torchft(tmp_path):
    lines = ["step: 3", "0 - torchft.manager - INFO - should_commit=True", "0 - torchft.manager - ERROR - timed out"]
    (tmp_path / "log").write_text("\n".join(lines))
    assert last_lines(tmp_path / "log") == [lines[0], lines[2]]
