"""The command's exit codes, and what it prints."""

import dataclasses
import errno
import os
import re
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from monarch_titan.cli.main import main, run_and_report
from monarch_titan.config import loader
from monarch_titan.config.loader import load
from monarch_titan.control.events import OuterStep, RunFinished, RunStarted, Step
from monarch_titan.control.fault_injection import FaultOptions, ScheduledFault
from monarch_titan.errors import ConfigError
from monarch_titan.plugin import api, prepare, run
from monarch_titan.training.trainer import MonarchTrainer
from tests.support.checkpoints import seal

STARTED = RunStarted(
    dump_folder="out",
    num_replicas=3,
    min_replicas=2,
    ranks_per_replica=2,
    steps=100,
    method="diloco",
    sync_steps=20,
    device="cpu",
    versions={},
)


@pytest.fixture(autouse=True)
def _tested_versions(monkeypatch):
    """``make test-newest`` installs untested versions, and their warning is not the subject here."""
    monkeypatch.setattr("monarch_titan.installation.versions.untried", list)


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "run.toml"
    path.write_text('[torchtitan]\nmodule = "monarch_titan"\nconfig = "llama3_debug_diloco"\n')
    return str(path)


@pytest.mark.not_in_ci
@pytest.mark.slow
def test_characters_that_the_terminal_lacks_are_spelled_out(file):
    command = [
        sys.executable,
        "-m",
        "monarch_titan",
        "validate",
        "--all",
        file,
        "training.stepz=1",
        "dump_folder=\u6f22",
    ]
    environment = os.environ | {"PYTHONIOENCODING": "ascii"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr.count("error: "), "Traceback" in done.stderr) == (2, 1, False), done.stderr
    assert r'dump_folder = "\u6f22"' in done.stdout


@pytest.fixture
def outcome(monkeypatch):
    """Replaces the run by one that starts and ends well or with an exception; returns what each run was given."""

    def outcome(error=None):
        runs = []

        def train(config, *, observers=()):
            runs.append(config)
            for observer in observers:
                observer(STARTED)
                observer(RunFinished(status="failed" if error else "succeeded", seconds=1.0, reason=str(error or "")))
            if error is not None:
                raise error

        monkeypatch.setattr(api, "train", train)
        return runs

    return outcome


def test_train_is_one_of_torchruns_ranks_under_torchrun(file, monkeypatch):
    called = []
    trainer = SimpleNamespace(train=lambda: called.append("train"), close=lambda: called.append("close"))
    monkeypatch.setattr(MonarchTrainer.Config, "build", lambda config: called.append(config.training.steps) or trainer)
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "1")
    assert main(["train", file, "training.steps=40"]) == 0
    assert called == [40, "train", "close"]


def test_train_runs_the_file_with_its_overrides(outcome, file, capfd):
    runs = outcome()
    assert main(["train", file, "training.steps=40", "monarch.num_replicas=2"]) == 0
    assert [(config.training.steps, config.monarch.num_replicas) for config in runs] == [(40, 2)]
    printed = capfd.readouterr()
    assert "succeeded after 1.0 s" in printed.out
    assert printed.err == ""


@pytest.mark.parametrize(
    ("error", "code", "message"),
    [
        (run.RunFailed("replica 1 failed 16 times"), 1, "error: replica 1 failed 16 times"),
        (ConfigError("a must be b,\n  got c."), 2, "error: FILE: a must be b, got c."),
        (KeyboardInterrupt(), 130, "stopped by SIGINT"),
        (run.Interrupted(signal.SIGINT), 130, "stopped by SIGINT"),
        (run.Interrupted(signal.SIGTERM), 143, "stopped by SIGTERM"),
    ],
)
def test_ends_that_are_not_well_are_one_line(outcome, file, capfd, error, code, message):
    outcome(error)
    assert main(["train", file]) == code
    printed = capfd.readouterr()
    assert printed.err == f"monarch-titan: {message.replace('FILE', file)}\n"
    assert "Files in" in printed.out  # the report


def test_configuration_of_the_last_run_stays_where_there_is_no_room_for_a_new_one(tmp_path, monkeypatch):
    path = tmp_path / "config.toml"
    path.write_text("the last one")

    def full(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch, pytest.raises(ConfigError, match="No space left on device"):
        patch.setattr(os, "fsync", full)
        prepare._write_config("the next one", path)
    assert [file.name for file in tmp_path.iterdir()] == ["config.toml"]
    assert path.read_text() == "the last one"
    prepare._write_config("the next one", path)
    assert path.read_text() == "the next one"


def test_torchtitans_own_door_ends_with_the_same_codes(outcome, capfd):
    outcome(run.RunFailed("all lost"))
    assert run_and_report(load("llama3_debug")) == 1
    assert capfd.readouterr().err == "monarch-titan: error: all lost\n"


def test_other_errors_are_bugs_and_keep_their_traceback(outcome, file):
    outcome(ZeroDivisionError())
    with pytest.raises(ZeroDivisionError):
        main(["train", file])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "the following arguments are required: COMMAND (see monarch-titan --help)"),
        (["trian"], "invalid choice: 'trian'"),
        (["train"], "the following arguments are required: CONFIG or --model (see monarch-titan train --help)"),
        (["report"], "the following arguments are required: RUN_DIR"),
        (["train", "x.toml", "--training.steps", "4"], "options are written without dashes, as training.steps=100"),
        (
            ["train", "--module", "llama3", "--config=llama3_8b", "--training.seq-len", "4", "--compile.enable"],
            "write: monarch-titan train torchtitan.module=llama3 torchtitan.config=llama3_8b training.seq_len=4 "
            "compile.enable=true",
        ),
        (
            [
                "--config",
                "x.toml",
                "--dump-folder=a",
                "--checkpoint.no-enable",
                "--compile.components",
                "model",
                "loss",
            ],
            "monarch-titan train x.toml dump_folder=a checkpoint.enable=false 'compile.components=[model,loss]'",
        ),
        (["plan", "--module", "monarch_titan", "--config", "x.toml", "--hosts", "2"], "plan x.toml --hosts 2"),
        (["chaos", "x.toml", "--mtbf", "0"], "argument --mtbf: must be greater than 0, got 0"),
        (["train", "x.toml", "--verbose"], "unrecognized arguments: --verbose (see"),
    ],
)
def test_wrong_arguments_are_one_line(capsys, arguments, message):
    with pytest.raises(SystemExit) as end:
        main(arguments)
    printed = capsys.readouterr().err
    assert end.value.code == 2
    assert printed.startswith("monarch-titan: error: ")
    assert message in printed
    assert printed.count("\n") == 1


def test_mistake_in_the_configuration_is_one_line(file, capsys):
    assert main(["train", file, "training.step=4"]) == 2
    expected = "monarch-titan: error: command line: unknown option training.step; did you mean training.steps?\n"
    assert capsys.readouterr().err == expected


def test_demo_kills_a_rank_that_exists_before_the_last_outer_step(outcome):
    runs = outcome()
    assert main(["demo"]) == 0
    (config,) = runs
    (fault,) = map(ScheduledFault.parse, config.monarch.faults.schedule)
    assert fault.replica < config.monarch.num_replicas
    assert fault.rank < config.monarch.ranks_per_replica
    assert fault.step < config.training.steps - config.fault_tolerance.sync_steps


def test_train_injects_no_fault(outcome, file):
    runs = outcome()
    main(["train", file])
    assert runs[0].monarch.faults == FaultOptions()


class Soaked:
    """Replaces the run by one of two replicas that goes on until it is interrupted, the second window read twice."""

    def __init__(self, monkeypatch, first_batch):
        self.first_batch = first_batch
        monkeypatch.setattr(api, "train", self.train)

    def train(self, config, *, observers):
        self.config = config
        where = {"participants": 2, "committed": True, "contributed": True, "seconds": 0.1, "bytes": 1}
        events = [
            dataclasses.replace(STARTED, num_replicas=1),
            Step(replica=0, step=1, loss=1.0, tokens=1, seconds=1.0),
            OuterStep(time=1.0, replica=0, outer_step=1, step=10, seen_batches=[10], **where),
            OuterStep(
                time=2.0, replica=0, outer_step=2, step=20, first_batch=self.first_batch, seen_batches=[20], **where
            ),
        ]
        for event in events:
            for observer in observers:
                observer(event)
        time.sleep(60)


@pytest.mark.usefixtures("default_signals")
@pytest.mark.parametrize(
    ("first_batch", "code", "verdict"), [(10, 0, "Verdict: healthy"), (4, 1, "Verdict: not healthy")]
)
def test_chaos_trains_for_its_time_and_judges(monkeypatch, file, capfd, first_batch, code, verdict):
    soaked = Soaked(monkeypatch, first_batch)
    assert main(["chaos", file, "--mtbf", "7", "--minutes", "0.005", "monarch.faults.seed=3"]) == code
    assert verdict in capfd.readouterr().out
    faults = soaked.config.monarch.faults
    assert (faults.mtbf_seconds, faults.seed, soaked.config.monarch.compare_replicas) == (7, 3, "outer_step")


@pytest.mark.usefixtures("default_signals")
def test_chaos_has_other_failures_each_time_and_says_how_to_repeat_them(monkeypatch, file, capfd):
    soaked, seeds = Soaked(monkeypatch, 10), set()
    for _ in range(2):
        main(["chaos", file, "--minutes", "0.005"])
        seeds.add(soaked.config.monarch.faults.seed)
        assert f"monarch.faults.seed={soaked.config.monarch.faults.seed}" in capfd.readouterr().err
    assert len(seeds) == 2 and 0 not in seeds


def test_chaos_does_not_go_on_from_the_checkpoints_of_a_run(outcome, file, tmp_path):
    runs = outcome()
    seal(tmp_path / "run/replica_0/checkpoint/step-20")
    chaos = ["chaos", file, f"dump_folder={tmp_path / 'run'}"]
    main(chaos)
    main(chaos[:2])
    first, second = (each.dump_folder for each in runs)
    assert first == f"{tmp_path}/run-2" and second.endswith("/chaos")


def test_report_of_a_folder_that_holds_no_run(tmp_path, capsys):
    assert main(["report", str(tmp_path)]) == 2
    assert "RUN_DIR must be the dump folder of a run" in capsys.readouterr().err


def test_help_loads_nothing_heavy():
    script = (
        "import sys\nfrom monarch_titan.cli.main import main\n"
        "try:\n    main(['--help'])\n"
        "finally:\n    print(sorted({'torch', 'monarch', 'rich', 'hydra'} & set(sys.modules)))"
    )
    command = [sys.executable, "-c", script]
    printed = subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout
    assert "Example: monarch-titan train" in printed
    assert printed.endswith("[]\n")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("monarch-titan va", ["validate"]),
        ("monarch-titan recipes co", ["copy"]),
        ("monarch-titan train llama3_deb", ["llama3_debug"]),
        ("monarch-titan train llama3_debug replicas=4x32", ["4x32x8"]),
        ("monarch-titan train llama3_debug monarch.num_rep", ["monarch.num_replicas="]),
        ("monarch-titan recipes show llama3_debug cluster=sl", ["slurm"]),
    ],
)
def test_the_shell_is_told_what_can_follow(tmp_path, line, expected):
    answer = tmp_path / "answer"
    environment = os.environ | {
        "_ARGCOMPLETE": "1",
        "_ARGCOMPLETE_STDOUT_FILENAME": str(answer),
        "_ARGCOMPLETE_SUPPRESS_SPACE": "0",
        "COMP_LINE": line,
        "COMP_POINT": str(len(line)),
        "COMP_TYPE": "9",
        "_ARGCOMPLETE_COMP_WORDBREAKS": " =:",
    }
    command = [sys.executable, "-c", "from monarch_titan.cli.main import main; main([])"]
    subprocess.run(command, env=environment, cwd=tmp_path, timeout=60, check=False, capture_output=True)
    found = [word.strip() for word in re.split(r"[\v\013]", answer.read_text())]
    assert found == expected


def test_recipes_are_listed_shown_and_copied(tmp_path, capsys):
    assert main(["recipes"]) == 0
    assert re.search(r"^deepseek_v3_671b_float8 +DeepSeek-V3 671B in FP8", capsys.readouterr().out, re.M)
    assert main(["recipes", "show", "llama3_debug", "replicas=2x2"]) == 0
    shown = capsys.readouterr().out
    assert "num_replicas = 2" in shown
    file = tmp_path / "mine.toml"
    assert main(["recipes", "copy", "llama3_debug", str(file), "replicas=2x2"]) == 0
    assert "num_replicas = 2 # edit first" in file.read_text()
    assert main(["validate", str(file)]) == 0
    assert main(["recipes", "copy", "llama3_debug", str(file)]) == 2
    assert "must be a new file that can be written: File exists." in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["train", "llama3_debg"], 'there is no recipe "llama3_debg"; did you mean llama3_debug'),
        (["train", "llama3_debug", "replicas=9"], "replicas must be one of "),
        (["train", "llama3_debug", "clustr=slurm"], 'command line: there is no group "clustr"; did you mean cluster?'),
        (["recipes", "show", "llama3_debug", "training.steps=1"], "'training.steps=1' must be group=option; other"),
        (["validate", "llama3_debug", "training.step=1"], "command line: unknown option training.step; did you mean"),
        (["validate", "no/such.toml"], "no/such.toml: cannot read this file: No such file or directory."),
    ],
)
def test_mistake_with_a_recipe_is_one_line(capsys, arguments, message):
    assert main(arguments) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"monarch-titan: error: {message}")


def test_torch_without_triton_is_one_line(capsys, monkeypatch):
    def find(*_):
        raise ModuleNotFoundError("No module named 'triton'", name="triton")

    monkeypatch.setattr(loader, "find", find)
    assert main(["train", "my.toml"]) == 2
    assert capsys.readouterr().err.endswith("does not include: pip install triton\n")
