"""New processes enter the working folder by its path, and a host that can start none says why."""

import asyncio
import contextlib
import os
import shutil
import subprocess
import tempfile
import threading
from types import SimpleNamespace

import pytest

from monarch_titan.host.forkserver import MODULE_VARIABLE, ForkServer
from monarch_titan.host.host_agent import HostAgent
from monarch_titan.host.services import HostServices
from monarch_titan.launch.contracts import HOST_NAME


@pytest.fixture
def project(tmp_path, monkeypatch):
    (folder := tmp_path / "project").mkdir()
    monkeypatch.chdir(folder)
    return folder


def with_services(scenario):
    async def run():
        with contextlib.closing(HostServices(ForkServer([]), shared=False, warn=print)) as services:
            return await scenario(services)

    return asyncio.run(run())


def test_process_starts_in_the_folder_that_has_replaced_the_runs(project):
    async def scenario(services):
        services.fork_server.start()
        command, variables = await services.start_command(single_rank=True, fallback=False)
        shutil.rmtree(project)
        assert f"is gone: {project}" in services.obstacle()
        project.mkdir()
        (project / "mine.py").write_text("import os; print(os.getcwd(), flush=True)")
        environment = os.environ | variables | {MODULE_VARIABLE: "mine"}
        return subprocess.check_output(command, env=environment, text=True, timeout=60), services.obstacle()

    assert with_services(scenario) == (f"{project}\n", "")


def test_deleted_sockets_are_named(project):
    async def scenario(services):
        os.unlink(services.server.path)
        return services.obstacle()

    assert "set TMPDIR" in with_services(scenario)


def test_limit_of_threads_is_named(project):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    async def scenario(services):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            return services.obstacle()

    assert "ulimit -u" in with_services(scenario)


@pytest.mark.parametrize("may_run", [True, False])
def test_host_compiles_into_a_folder_of_its_own_from_which_code_may_run(tmp_path, monkeypatch, may_run):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=0 if may_run else os.ST_NOEXEC))
    agent = SimpleNamespace(_folder=tmp_path / "run", _note_fallback=lambda *said: notes.append(said))
    notes, folders = [], []
    for host in ("a", "b"):
        monkeypatch.setenv(HOST_NAME, host)
        folders.append(HostAgent._own_cache(agent))
    assert folders[0] != folders[1]
    assert {folder.parent for folder in folders} == {tmp_path if may_run else tmp_path / "run/hosts"}
    assert bool(notes) != may_run
