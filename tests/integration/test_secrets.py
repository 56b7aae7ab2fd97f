"""A real run gets secrets through variables, fails once with one in its error, and leaves none of them anywhere."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

import monarch_titan as mt
from monarch_titan.checkpoints.bucket.objects import Bucket
from monarch_titan.control.events import ReplicaFailed
from tests.support import s3
from tests.support.runs.harness import PATH, PEER_WAITS, TrainingRun
from tests.support.runs.warm import warmed

pytestmark = pytest.mark.integration

TEXTS = (
    *(f"monarch.slurm.{name}" for name in ("account", "qos", "time", "constraint", "gres", "setup", "python")),
    *("monarch.skypilot.infra", "monarch.skypilot.accelerators", "monarch.skypilot.task", "monarch.job.factory"),
    *("monarch.job.python", "monarch.callback_options.Notify.url"),
)
LISTS = "monarch.slurm.arguments", "monarch.slurm.srun_arguments", "monarch.slurm.prefix", "monarch.ssh.ssh"


class Notify(mt.Callback):
    def __init__(self, url):
        self.url = url

    def on_outer_step(self, outer_step):
        context = self.trainer.context
        Path("arrived").write_text(self.url[::-1], encoding="utf-8")
        if (context.replica, context.attempt) == (1, 0):
            raise ConnectionError(f"404 for https://example.com/bot{self.url}/send")


def command(folder, *words, **variables):
    """Return the output of a command, which has no variable of the run unless it is given."""
    arguments = warmed([sys.executable, "-m", "monarch_titan", *words])
    environment = os.environ | {"PYTHONPATH": PATH} | variables
    return subprocess.check_output(arguments, cwd=folder, env=environment, stderr=subprocess.STDOUT, timeout=200)


def test_no_file_object_or_output_has_a_value(tmp_path):
    chance = random.Random(0)
    names = {option: f"MT_{number}" for number, option in enumerate((*TEXTS, *LISTS))} | {
        "monarch.description": "MT_KEY"
    }
    values = {name: f"planted{chance.getrandbits(64):x}" for name in names.values()}
    options = [f"{option}=${{oc.env:{name}}}" for option, name in names.items() if option not in LISTS]
    options += [f"{option}=[a,'--b=${{oc.env:{names[option]}}}']" for option in LISTS]
    options += [f"monarch.callbacks=[{__name__}.Notify]", "monarch.num_replicas=2", "training.steps=20", PEER_WAITS]
    options += ["metrics.enable_wandb=true", "metrics.enable_tensorboard=true", "monarch.tracker.replicas=true"]
    options += ["debug.print_config=true", "debug.save_config_file=saved.json", "checkpoint.enable=true"]
    (work := tmp_path / "work").mkdir()
    (tmp_path / "s3").mkdir()
    with s3.serving(tmp_path / "s3"):
        url = f"s3://{s3.BUCKET}/secrets"
        variables = values | {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}
        with TrainingRun(work, *options, f"checkpoint.folder={url}", environment=variables) as run:
            assert run.finish() == 0, run.terminal()
        assert (work / "arrived").read_text()[::-1] == values[names[TEXTS[-1]]]
        assert "example.com/bot${oc.env:MT_12}/send" in run.events(ReplicaFailed)[0].cause

        output = command(work, "branch", url, "branch")
        output += command(work, "export", "run", "-o", "model", "--weights-only")
        output += command(work, "report", "run", "-o", "report.html") + command(work, "logs", "run")
        bucket = Bucket(url)
        places = {name: bucket.read(name) for name in bucket.sizes()}
    cluster = "monarch.kubernetes={image:ours,pvc:runs}", "dump_folder=/runs/a"
    output += command(work, "manifests", "branch/config.toml", *cluster, **values)
    places |= {str(path): path.read_bytes() for path in work.rglob("*") if path.is_file()}
    places["output"] = output
    for kind in (".wandb", "saved.json", "branch/config.toml", "rank_0.log", "output"):
        assert any(b"${oc.env:MT_12}" in content for name, content in places.items() if name.endswith(kind)), kind
    assert [name for name, content in places.items() if b"planted" in content] == []
