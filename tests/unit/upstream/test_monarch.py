"""Contracts with Monarch."""

import atexit
import importlib
import importlib.metadata
import json
import os
import re
import signal
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from monarch_titan import upstream
from tests.support.interpreter import python

# Environment variable -> the name under which monarch.config knows it, if it does.
KNOBS = {
    "HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY": None,
    "HYPERACTOR_MESH_GET_PROC_STATE_MAX_IDLE": "get_proc_state_max_idle",
    "HYPERACTOR_MESH_GET_ACTOR_STATE_MAX_IDLE": "get_actor_state_max_idle",
    "HYPERACTOR_PROCESS_EXIT_TIMEOUT": "process_exit_timeout",
    "HYPERACTOR_MESH_ORPHAN_TIMEOUT": "mesh_orphan_timeout",
    "HYPERACTOR_MESH_SUPERVISION_WATCHDOG_TIMEOUT": "supervision_watchdog_timeout",
}

MONARCH_CONFIG = """
import json, os
from monarch_titan import upstream
upstream.set_monarch_environment()
from monarch.config import get_global_config
before = get_global_config()
os.environ.update({name: "77s" for name in upstream.MONARCH_ENVIRONMENT})
assert get_global_config() == before, "not read at import"
print(json.dumps({name: str(value) for name, value in before.items()}))
"""


def seconds(duration):
    return int(duration[:-1]) * {"s": 1, "m": 60, "h": 3600}[duration[-1]]


def test_monarch_reads_its_supervision_knobs_from_the_environment_at_import():
    config = json.loads(python(MONARCH_CONFIG))
    for name, value in upstream.MONARCH_ENVIRONMENT.items():
        if KNOBS[name] is not None:
            assert seconds(config[KNOBS[name]]) == seconds(value)
    assert not [name for name in config if "poll_freq" in name], (
        "monarch.config.configure() can set all knobs now: set_monarch_environment() can be deleted in favour of it."
    )


def test_knobs_that_the_user_has_set_are_kept():
    config = json.loads(python(MONARCH_CONFIG, **dict.fromkeys(KNOBS, "4s")))
    assert [config[name] for name in KNOBS.values() if name is not None] == ["4s"] * 5


def test_environment_is_left_alone_once_monarch_is_imported(monkeypatch):
    monkeypatch.setitem(sys.modules, "monarch", SimpleNamespace())
    for name in upstream.MONARCH_ENVIRONMENT:
        monkeypatch.delenv(name, raising=False)
    upstream.set_monarch_environment()
    assert not set(upstream.MONARCH_ENVIRONMENT) & set(os.environ)


def test_monarch_asks_seldom_where_a_fork_server_knows(monkeypatch):
    monkeypatch.delitem(sys.modules, "monarch", raising=False)
    monkeypatch.setattr(os, "environ", environment := {})
    upstream.set_monarch_environment(forks=True)
    assert environment == upstream.MONARCH_ENVIRONMENT | {
        upstream.MONARCH_POLL: f"{upstream.RUN_POLL_SECONDS}s",
        "RUST_LOG": "error",
        "TOKIO_WORKER_THREADS": "4",
        "PYTORCH_NVML_BASED_CUDA_CHECK": "1",
        "MONARCH_FILE_LOG": "error",
        "XDG_RUNTIME_DIR": upstream.socket_folder(),
    }


def test_processes_of_a_busy_machine_have_time_to_start():
    names = ("host_spawn_ready_timeout", "mesh_proc_spawn_max_idle", "actor_spawn_max_idle", "message_delivery_timeout")
    ours = json.loads(python(MONARCH_CONFIG, **upstream.monarch_run_timeouts(cut=300, save=0)))
    defaults = json.loads(python(MONARCH_CONFIG))
    assert {(defaults[name], ours[name]) for name in names} == {("30s", "5m")}


@pytest.fixture
def run_environment(monkeypatch):
    """Monarch's variables in the controller of a run."""
    monkeypatch.delitem(sys.modules, "monarch", raising=False)
    monkeypatch.setattr(os, "environ", upstream.monarch_run_timeouts(cut=780, save=3600))
    upstream.set_monarch_environment(forks=True)
    return os.environ


def test_actor_is_asked_several_times_before_it_takes_itself_for_an_orphan(run_environment):
    """With the same interval for both, one answer that is a little late ends a sound replica."""
    limits = [seconds(run_environment[name]) for name in (upstream.ORPHAN_TIMEOUT, upstream.WATCHDOG_TIMEOUT)]
    idle = 2 * seconds(run_environment["HYPERACTOR_MESH_GET_PROC_STATE_MAX_IDLE"])
    assert min(limits) > 3 * (seconds(run_environment[upstream.MONARCH_POLL]) + idle)


def test_actor_outlasts_a_cut_that_begins_just_before_a_poll():
    timeouts = upstream.monarch_run_timeouts(cut=10**5, save=10**6)
    for name in (upstream.ORPHAN_TIMEOUT, upstream.WATCHDOG_TIMEOUT):
        assert seconds(timeouts[name]) > upstream.RUN_POLL_SECONDS + 10**5 + 10**6


def test_week_of_polling_leaks_little(run_environment):
    polls, replicas, bytes_each = 7 * 86_400 / seconds(run_environment[upstream.MONARCH_POLL]), 8, 10_000
    assert polls * replicas * bytes_each < 50e6


def test_sockets_have_a_folder_of_their_own_with_a_short_name(monkeypatch, tmp_path):
    long = tmp_path / ("x" * 100)
    long.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long))
    monkeypatch.setattr(atexit, "register", lambda *_, **__: None)
    folder = Path(upstream.socket_folder.__wrapped__())
    assert len(str(folder)) < 70 and folder.stat().st_mode & 0o777 == 0o700
    folder.rmdir()
    assert not list(long.iterdir())


@pytest.mark.filterwarnings("ignore:monarch.bootstrap_main is deprecated")
def test_monarch_has_no_public_bootstrap_main():
    private = importlib.import_module("monarch._src.actor.bootstrap_main")
    assert callable(private.invoke_main)
    with pytest.warns(DeprecationWarning, match="please use from monarch._src"):
        # Public by its name, deprecated in favour of the private one.
        importlib.reload(importlib.import_module("monarch.bootstrap_main"))
    public = [name for name in dir(importlib.import_module("monarch.actor")) if "bootstrap_main" in name]
    assert not public, f"Monarch has a public {public}: use it in monarch_bootstrap_main()."


def report(status, rank=1):
    """As Monarch 0.7 writes it, shortened."""
    return (
        f"The actor <root>.<trainers.TrainerActor trainer{{'gpus': {rank}/2}}> and all its descendants have failed:\n"
        f"  {status}"
    )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (report("the process this actor was running on failed: Killed(sig=9)"), (1, -signal.SIGKILL)),
        (report("the process this actor was running on failed: Killed(sig=11)", 0), (0, -signal.SIGSEGV)),
        (report("the process this actor was running on failed: Killed(sig=11, core)"), (1, -signal.SIGSEGV)),
        (
            report("the process this actor was running on exited with non-zero code 137"),
            (1, 137),
        ),
        (
            report("the process this actor was running on failed: Stopped(exit=4)"),
            (1, 4),
        ),
        (
            report("the process this actor was running on failed: Stopped(exit_code=3)", 12),
            (12, 3),
        ),
        (
            report("the actor <root>.<...> has status:\n      stopped: process exited cleanly"),
            (1, 0),
        ),
        (
            report(
                "timeout waiting for message from proc mesh agent while querying for "
                "trainer. The process likely crashed"
            ),
            (1, None),
        ),
        ("Traceback (most recent call last):\nValueError: no such corpus", (None, None)),
        ("", (None, None)),
    ],
)
def test_read_process_report(text, expected):
    assert upstream.read_process_report(text) == expected


def test_monarch_reports_a_failed_process_only_as_text():
    failure = importlib.import_module("monarch.actor").MeshFailure
    fields = [name for name in dir(failure) if re.search("rank|point|exit|code|signal", name)]
    assert not fields, f"MeshFailure has {fields} now: delete read_process_report()."


def test_monarch_is_the_version_whose_polls_leak():
    """Measuring the leak takes minutes."""
    assert importlib.metadata.version("torchmonarch").startswith("0.7."), (
        "Measure the memory of many polls. If they leak no more, delete RUN_POLL_SECONDS and UNPOLLED_SECONDS."
    )
    assert upstream.UNPOLLED_SECONDS > 3 * upstream.RUN_POLL_SECONDS


def test_monarch_takes_certificates_only_from_the_environment(environment, monkeypatch):
    public = [*dir(importlib.import_module("monarch.config")), *json.loads(python(MONARCH_CONFIG))]
    found = [name for name in public if re.search("^reload|tls", name)]
    assert not found, f"monarch.config has {found} now: use it in listen_with_tls()."
    calls, files = [], dict.fromkeys(upstream.TLS, "run.pem")
    reload = "monarch._rust_bindings.monarch_hyperactor.config.reload_config_from_env"
    monkeypatch.setattr("monarch.actor.enable_transport", calls.append)
    monkeypatch.setattr("monarch_titan.upstream.monarch_sockets.guard_client", lambda: calls.append("listen"))
    monkeypatch.setattr("monarch_titan.upstream.monarch_sockets.refuse_messages", lambda: None)
    with mock.patch(reload, lambda: calls.append(dict(environment))):
        upstream.listen_with_tls("127.0.0.1:0", files)
    assert calls == [files, "tls://127.0.0.1:0", "listen"]


@pytest.mark.filterwarnings("ignore:monarch.bootstrap_main is deprecated")
def test_bootstrap_main_is_monarchs_own(monkeypatch):
    monkeypatch.setattr("monarch._src.actor.bootstrap_main.invoke_main", main := mock.Mock())
    upstream.monarch_bootstrap_main()
    main.assert_called_once_with()


def test_worker_has_an_identity_of_its_own_that_both_ends_can_derive():
    first, again, other = (upstream.worker_address(f"tls://10.0.0.1:{port}").split("@") for port in (1, 1, 2))
    assert first == again and first[0] != other[0] and first[1] == "tls://10.0.0.1:1"
