"""SkyPilot's clusters and errors, with a stand-in for its client."""

import asyncio
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from monarch_titan.config.notes import scheduler_notes
from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch.contracts import CommandFailed, JobEnded, NoCapacity
from monarch_titan.launch.schedulers.skypilot import SkyPilot
from monarch_titan.options.schedulers import SkyPilot as Options
from monarch_titan.options.sections import Monarch
from tests.support.clusters.stand_ins import sky


@pytest.fixture(autouse=True)
def _stand_in(monkeypatch):
    monkeypatch.setitem(sys.modules, "sky", sky)


def error_of_a_job(code="pass"):
    """Run Python code on a cluster of a run named ``8b``, and return the first error of the polls."""

    async def poll():
        scheduler = SkyPilot(Options(), "8b")
        job = await scheduler.submit("replica0-3fa9c1", 1, ["python", "-c", code])
        try:
            while True:
                await scheduler.pending_reason(job)
                await asyncio.sleep(0.01)
        except (LaunchError, JobEnded, CommandFailed) as error:
            return error
        finally:
            await scheduler.cancel(job)

    return asyncio.run(asyncio.wait_for(poll(), 120))


def unavailable(*history):
    error = sky.exceptions.ResourcesUnavailableError("no MI300X")
    error.failover_history = history
    return error


def test_failed_task_ends_the_job():
    assert str(error_of_a_job("exit(1)")) == "the task on SkyPilot's cluster mt-8b-replica0-3fa9c1 has ended: FAILED"


def test_preempted_cluster_ends_the_job(monkeypatch):
    monkeypatch.setattr(sky, "preempted", {"mt-8b-replica0-3fa9c1"})
    assert str(error_of_a_job()).endswith("is no longer up")


@pytest.mark.parametrize(
    ("call", "error", "kind"),
    [
        ("launch", unavailable(unavailable()), NoCapacity),
        ("launch", unavailable(), LaunchError),
        ("launch", sky.exceptions.NotSupportedError("volumes"), LaunchError),
        ("launch", sky.exceptions.ApiServerConnectionError("refused"), NoCapacity),
        ("launch", RuntimeError("ssh failed"), JobEnded),
        ("status", RuntimeError("rate limit"), CommandFailed),
    ],
)
def test_errors_are_temporary_or_permanent(monkeypatch, call, error, kind):
    monkeypatch.setattr(sky, call, Mock(side_effect=error))
    raised = error_of_a_job()
    assert type(raised) is kind and str(error) in str(raised)


def test_region_and_gpus_may_come_from_the_task(tmp_path):
    options = Options()
    config = SimpleNamespace(monarch=Monarch(scheduler="skypilot", skypilot=options))
    assert "infra is not set" in scheduler_notes(config)[0] and not SkyPilot(options, "run").requests_gpus
    task = tmp_path / "task.yaml"
    task.write_text("resources: {infra: k8s, any_of: [{accelerators: H100}, {accelerators: H200}]}")
    options.task = str(task)
    assert scheduler_notes(config) == [] and SkyPilot(options, "run").requests_gpus


def test_option_for_gpus_wins_over_the_alternatives_of_the_task(tmp_path):
    (task := tmp_path / "task.yaml").write_text("resources: {any_of: [{accelerators: H100, region: a}]}")
    resources = SkyPilot(Options(task=str(task), accelerators="MI300X:8"), "run").task("a", 1, ["python"])["resources"]
    assert resources == {"accelerators": "MI300X:8", "any_of": [{"region": "a"}]}
