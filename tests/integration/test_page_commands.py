"""Runs the shell blocks of each page in bash, in order, with smaller runs. ``test_first_job.py`` covers its page."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.runs.harness import TrainingRun
from tests.support.runs.warm import warmed
from tests.support.shell_blocks import PAGES, SLURM_GUIDE, Block, write_inputs, write_program, write_toml

pytestmark = pytest.mark.integration

PROGRAMS = {"monarch-titan", "torchrun", "source", "mkdir", "cp"}
"""Programs that stay on this host, besides ``make demo``. A block with another one needs a reason."""

STAGES_OF_CI = re.compile(r"^(pip install \S+|make test)( +#.*)?\n", re.MULTILINE)
"""Lines that are left out here, because ``make test-installed`` and ``make test`` are stages of their own."""

SMALL = "training.seq_len=32 training.local_batch_size=1"
LAYOUT = "monarch.procs_per_host=1 monarch.recovery.hang_timeout_seconds=180"
SHORT = "training.steps=4 fault_tolerance.sync_steps=2"
CHAOS = "--minutes 0.02 monarch.faults.seed=2 checkpoint.enable=true"
"""With checkpoints, the stop commits an outer step, which the verdict requires, however slow the host is."""
OVERRIDES = {
    "README.md": "training.steps=30 fault_tolerance.sync_steps=10",
    "docs/guide/phases.md": "fault_tolerance.sync_steps=5",
    "docs/guide/resume.md": "fault_tolerance.sync_steps=10",
    "docs/reference/checkpoints.md": "monarch.num_replicas=1",
}
"""Replaces ``SHORT`` on pages whose step numbers matter."""


def write_programs(folder: Path, overrides: str) -> None:
    """Write an environment whose programs start warm and append the overrides. The demo runs as it is."""
    program = shlex.join(warmed([sys.executable, "-m", "monarch_titan"]))
    script = f"""case $1 in
        train) exec {program} "$@" {SMALL} {LAYOUT} {overrides};;
        chaos) exec {program} "$@" {SMALL} {LAYOUT} {overrides} {CHAOS};;
        *) exec {program} "$@";;
    esac"""
    write_program(folder / "monarch-titan", script)
    write_program(folder / "torchrun", f'exec {shlex.quote(sys.executable)} -m torch.distributed.run "$@" {SMALL}')
    make = shlex.join([str(shutil.which("make")), f"--file={ROOT / 'Makefile'}", "TITAN_VENV=.venv", "READY="])
    write_program(folder / "make", f'MAKEFLAGS= exec {make} "$@"')  # without READY, it installs nothing
    (folder / "activate").touch()


def run_block(block: Block, folder: Path, overrides: str = SHORT) -> None:
    block = replace(block, text=STAGES_OF_CI.sub("", block.text))
    for words in block.commands():
        starts_jobs = {"train", "chaos", "check"} & set(words) and "--dry-run" not in words
        toml = block.toml if ".toml" in block.text else ""  # a recipe does not read the page's file
        remote = starts_jobs and re.search(r"\b(scheduler|cluster) ?=", toml + " ".join(words))
        local = (words[0] in PROGRAMS or words == ["make", "demo"]) and not remote
        assert local, f"put '<!-- Not run in CI: needs ... . -->' before the block of `{shlex.join(words)}`"
    write_toml(folder, block)
    write_programs(folder / ".venv/bin", overrides)
    proxies = dict.fromkeys(("https_proxy", "HTTPS_PROXY"), "http://127.0.0.1:1")  # so that a download fails
    environment = {"PATH": f"{folder}/.venv/bin:{os.environ['PATH']}", **proxies}
    with TrainingRun(folder, command=["bash", "-euxo", "pipefail", "-c", block.text], environment=environment) as run:
        assert run.finish() == 0, run.terminal()


OPT_OUTS = {
    "docs/reference/planning.md": pytest.mark.since(4, "Llama 70B fits an H100 only with the recomputation of 0.4")
}
RUN_HERE = [
    pytest.param(page, marks=OPT_OUTS.get(page, ()))
    for page, blocks in PAGES.items()
    if page != SLURM_GUIDE and not all(each.excused for each in blocks)
]


@pytest.mark.parametrize("page", RUN_HERE)
def test_blocks_run(page: str, tmp_path: Path) -> None:
    write_inputs(tmp_path)
    for block in PAGES[page]:
        if not block.excused:
            run_block(block, tmp_path, OVERRIDES.get(page, SHORT))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("monarch-titan report missing; monarch-titan --version", "error: .*missing"),
        ("unknown-program", "Not run in CI"),
        ("monarch-titan train missing.toml monarch.scheduler=slurm", "Not run in CI"),
    ],
)
def test_block_that_cannot_run_fails(text: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=message):
        run_block(Block(text), tmp_path)
