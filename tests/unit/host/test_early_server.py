"""A run takes over the fork server that the command has started, unless a new one would differ."""

import asyncio
import os

import pytest

from monarch_titan import upstream
from monarch_titan.host import forkserver_early
from monarch_titan.host.forkserver_early import early_server, take_server
from monarch_titan.runtime import stop_signals


@pytest.mark.parametrize(("changes", "printed"), [({}, "early\n"), ({"GREETING": "late"}, "late\n")])
def test_server_imports_with_the_variables_of_the_run_and_logs_in_its_folder(tmp_path, monkeypatch, changes, printed):
    (tmp_path / "greeter.py").write_text("import os; print(os.environ['GREETING'])")
    monkeypatch.setattr(forkserver_early, "PRELOADED", ("greeter",))
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}{os.pathsep}{os.environ.get('PYTHONPATH', '')}")
    monkeypatch.setenv("GREETING", "early")
    before = dict(os.environ)
    with early_server(), stop_signals.owning(upstream.socket_folder()):
        assert os.environ.keys() - before.keys() == {stop_signals.ANNOUNCEMENT}
        os.environ.update(changes)
        upstream.set_monarch_environment(forks=True)
        server = take_server(["greeter"], tmp_path / "log")
        try:
            asyncio.run(server.ready(30))
            assert (tmp_path / "log").read_text() == printed
        finally:
            server.stop()
            os.environ.clear()
            os.environ.update(before | {stop_signals.ANNOUNCEMENT: ""})
