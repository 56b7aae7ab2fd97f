"""New processes enter the working folder by its path, and a host that can start none says why."""

import asyncio
import contextlib
import os
import shutil
import subprocess
import threading

import pytest

from monarch_titan.host.forkserver import MODULE_VARIABLE, ForkServer
from monarch_titan.host.services import HostServices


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
