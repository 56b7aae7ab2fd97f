"""The guide's three phases on a real SLURM, each as a chain of identical jobs that a time limit cuts."""

import json
import os
import re
import shlex
import subprocess
import sys

import pytest

from tests.support import ROOT
from tests.support.clusters.slurm import MISSING, slurm, wait_until
from tests.support.shell_blocks import PAGES, write_program

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slurm,
    pytest.mark.timeout(1500),
    pytest.mark.skipif(os.geteuid() != 0 or bool(MISSING), reason=f"needs root and {', '.join(MISSING) or 'all'}"),
]

PHASES, SCRIPT, _ = PAGES["docs/guide/phases.md"]
CUTS = 7, 24, 35

WATCH = f"""
import json, os, pathlib, time
import monarch_titan as mt


class Watch(mt.Callback):
    def on_begin(self):
        self.trainer.model_parts[0].tok_embeddings.register_forward_pre_hook(self.read)
        next(iter(self.trainer.optimizers)).register_step_pre_hook(self.note)

    def read(self, module, inputs):
        self.text = bytes(each for each in inputs[0].flatten().tolist() if each < 256).decode()

    def note(self, optimizer, *_):
        trainer = self.trainer
        with open(f"steps-{{trainer.context.replica}}", "a") as file:
            print(json.dumps([trainer.step, float(optimizer.param_groups[0]["lr"]), self.text]), file=file)
        if trainer.step in {CUTS} and "SLURM_JOB_ID" in os.environ:
            pathlib.Path(f"cut-{{trainer.step}}").write_text(os.environ["SLURM_JOB_ID"])
            with trainer.context.progress.waiting():
                while not trainer.context.end_requested:
                    time.sleep(0.1)
"""
SMALL = "training.local_batch_size=1 monarch.callbacks=[watch.Watch] monarch.recovery.max_window_factor=0"


def write_job(folder):
    """Return the environment. Each document has a number, and 32 tokens."""
    folder.mkdir()
    for name in ("texts", "my_texts"):
        (folder / name).mkdir()
        rows = (json.dumps({"text": f"{name[0]}{number:05}".ljust(31)}) + "\n" for number in range(2000))
        (folder / name / "rows.jsonl").write_text("".join(rows))
    (folder / "run.toml").write_text(PHASES.toml)
    (folder / "watch.py").write_text(WATCH)
    (folder / "phase.sh").write_text(SCRIPT.text)
    program = f'set -f; exec {shlex.quote(sys.executable)} -m monarch_titan "$@" {SMALL}'
    write_program(folder / "monarch-titan", program)
    return {"PATH": f"{folder}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}


def steps_in(folder):
    return [[json.loads(line) for line in (folder / f"steps-{replica}").read_text().splitlines()] for replica in (0, 1)]


def files_in(folder):
    paths = (path for path in folder.rglob("*") if path.is_file() and path.name != "run.lock")
    return {path: path.read_bytes() for path in paths}


def test_chains_of_jobs_give_the_uninterrupted_phases(tmp_path):
    phases = [command for command in PHASES.commands() if command[1] == "train"]
    variables = write_job(whole := tmp_path / "whole")
    for command in phases:
        subprocess.run(command, cwd=whole, env=os.environ | variables, check=True, capture_output=True, timeout=300)

    chained = tmp_path / "chained"
    variables = [f"{name}={value}" for name, value in write_job(chained).items()]
    with slurm(tmp_path / "slurm", 2) as cluster:

        def submit(command):
            sbatch = "sbatch", "--partition=debug", "--gres=none", "phase.sh"
            cluster.ask("env", f"--chdir={chained}", *variables, *sbatch, *command[3:])

        for command in phases:
            for _ in range(3):
                submit(command)
        for step in CUTS:
            mark = chained / f"cut-{step}"
            wait_until(lambda mark=mark: mark.exists() and mark.read_text(), cluster.folder)
            cluster.ask("scontrol", "update", f"JobId={mark.read_text()}", "TimeLimit=30")  # the signal is now due
            wait_until(lambda mark=mark: mark.read_text() not in cluster.jobs(), cluster.folder)
        cluster.wait_until_idle()
        before = files_in(chained / "run")
        submit(phases[-1])
        cluster.wait_until_idle()

    output = (chained / "controller.out").read_text()
    assert output.count("stopped by SIGTERM") == 3 and output.count("has already trained its") == 4, output
    assert files_in(chained / "run") == before
    assert steps_in(chained) == steps_in(whole) and [len(each) for each in steps_in(whole)] == [40, 40]
    documents = re.findall(r"[tm]\d{5}", "".join(text for steps in steps_in(chained) for *_, text in steps))
    assert len(set(documents)) == len(documents) == 2 * (30 * 4 + 10 * 16)
