"""A copy of a run's folder has no part in the original's jobs and hosts."""

import shutil

import pytest

from monarch_titan.launch.agents.agent_connection import ControllerEndpoint
from monarch_titan.launch.agents.leases import SessionLease
from monarch_titan.launch.agents.ownership import OWNER, claim
from monarch_titan.launch.schedulers.job_keeper import JobRecord


@pytest.fixture
def run(tmp_path):
    """The folder of a running job, which was started through the link ``latest``."""
    (tmp_path / "run").mkdir()
    (link := tmp_path / "latest").symlink_to("run")
    claim(link)
    ControllerEndpoint(address="a", port=1, token="b", jobs={"replica0": "42"}).write(link)
    for file in (
        JobRecord(link, "replica0").job_file,
        JobRecord(link, "replica0").stage_file,
        link / "hosts/replica0.log",
    ):
        file.touch()
    with SessionLease(link, "session").held():
        yield tmp_path / "run"


def has_hosts(folder):
    return ControllerEndpoint.read(folder) is not None, bool(SessionLease.all(folder))


@pytest.mark.parametrize("then", ["nothing", "the link leads to the copy", "the original is out of sight"])
def test_copy_has_no_jobs_and_no_hosts(run, tmp_path, then):
    copy = shutil.copytree(run, tmp_path / "copy")
    if then == "the link leads to the copy":
        (tmp_path / "latest").unlink()
        (tmp_path / "latest").symlink_to("copy")
    if then == "the original is out of sight":
        run = run.rename(tmp_path / "elsewhere")
    assert has_hosts(copy) == (False, False)
    claim(copy)
    assert has_hosts(copy) == (False, False)
    assert {path.name for path in copy.rglob("*")} == {"hosts", "owner.json", "replica0.log"}
    assert (run / "hosts.json").exists() and (run / "hosts/session.lease").exists()


@pytest.mark.parametrize("path", ["run", "latest", "other_link"])
def test_run_keeps_its_hosts_under_any_path(run, tmp_path, path):
    (tmp_path / "other_link").symlink_to("run")
    assert has_hosts(tmp_path / path) == (True, True)
    claim(tmp_path / path)
    assert has_hosts(run) == (True, True)


def test_host_that_sees_only_the_given_path_finds_its_controller(run, tmp_path):
    (tmp_path / "latest").unlink()
    assert has_hosts(run.rename(tmp_path / "latest")) == (True, True)


def test_run_of_an_earlier_version_keeps_its_hosts(run):
    (run / OWNER).unlink()
    assert has_hosts(run) == (True, True)
    claim(run)
    assert has_hosts(run) == (True, True)
