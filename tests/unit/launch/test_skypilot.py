"""The task that SkyPilot gets. tests/skypilot has the real thing."""

from types import SimpleNamespace

import pytest

from monarch_titan.config.option_warnings import scheduler_notes
from monarch_titan.errors import ConfigError
from monarch_titan.launch.schedulers.skypilot import AGENT, SKYLET, SkyPilotScheduler
from monarch_titan.options.schedulers import SkyPilot as Options
from monarch_titan.options.sections import Monarch

OWN_POD = """
config:
  hooks: [{run: sync}]
  kubernetes:
    pod_config:
      spec:
        terminationGracePeriodSeconds: 900
        containers: [{env: , lifecycle: {preStop: {exec: {command: [umount, /data]}}}}]
"""


def test_checkpoint_comes_before_the_hooks_of_the_task_which_all_stay(tmp_path):
    (task := tmp_path / "task.yaml").write_text(OWN_POD)
    pod = SkyPilotScheduler(Options(task=str(task)), "run").task("a", 1, ["python"])["config"]["kubernetes"][
        "pod_config"
    ]["spec"]
    script = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][-1]
    assert script.index(AGENT) < script.index(SKYLET) < script.index("umount /data")
    assert pod["terminationGracePeriodSeconds"] == 900


def test_region_and_gpus_may_come_from_the_task(tmp_path):
    options = Options()
    config = SimpleNamespace(monarch=Monarch(scheduler="skypilot", skypilot=options))
    assert "infra is not set" in scheduler_notes(config)[0] and not SkyPilotScheduler(options, "run").requests_gpus
    task = tmp_path / "task.yaml"
    task.write_text("resources: {infra: k8s, any_of: [{accelerators: H100}, {accelerators: H200}]}")
    options.task = str(task)
    assert scheduler_notes(config) == [] and SkyPilotScheduler(options, "run").requests_gpus


def test_option_for_gpus_wins_over_the_alternatives_of_the_task(tmp_path):
    (task := tmp_path / "task.yaml").write_text("resources: {any_of: [{accelerators: H100, region: a}]}")
    resources = SkyPilotScheduler(Options(task=str(task), accelerators="MI300X:8"), "run").task("a", 1, ["python"])[
        "resources"
    ]
    assert resources == {"accelerators": "MI300X:8", "any_of": [{"region": "a"}]}


@pytest.mark.parametrize("change", [("env: ,", "env: {A: b},"), ("exec:", "httpGet:")])
def test_pod_that_cannot_be_extended_is_refused(tmp_path, change):
    (task := tmp_path / "task.yaml").write_text(OWN_POD.replace(*change))
    with pytest.raises(ConfigError, match=r"monarch\.skypilot\.task must have a valid config"):
        SkyPilotScheduler(Options(task=str(task)), "run").task("a", 1, ["python"])
