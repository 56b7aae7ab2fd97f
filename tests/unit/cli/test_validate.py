"""``validate`` says of every key what became of it, and goes on after the first mistake."""

import json
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from monarch_titan.cli.main import main
from monarch_titan.cli.validate import validate_options
from monarch_titan.config.loader import find

NEW = '[torchtitan]\nmodule = "monarch_titan"\nconfig = "llama3_debug_diloco"\n'
OLD = '[model]\nname = "llama3"\nflavor = "debugmodel"\n'


@pytest.fixture
def write(tmp_path):
    def write(text, name="run.toml"):
        path = tmp_path / name
        path.write_text(text)
        return path

    return write


def statuses(found):
    return {row.old or row.new: row.status for row in found.rows}


def test_every_key_of_a_file_of_today(write):
    found = validate_options(find(write(NEW + "[training]\nsteps = 30\n"), ["monarch.num_replicas=2"]))
    assert found.config.training.steps == 30
    assert set(statuses(found)) == {"torchtitan.module", "torchtitan.config", "training.steps", "monarch.num_replicas"}
    assert set(statuses(found).values()) == {"applied"}
    assert found.errors == []


@pytest.mark.parametrize("base", [NEW, OLD])
def test_all_mistakes_are_found_at_once(write, base):
    text = '[training]\nsteps = "x"\nseq_len = 64\n[metrics]\nlogfreq = 1\n[monarch]\nnum_replicas = 1.5\n'
    found = validate_options(find(write(base + text)))
    assert found.config is None
    refused = {name for name, status in statuses(found).items() if status == "refused"}
    assert refused == {"training.steps", "metrics.logfreq", "monarch.num_replicas"}
    assert statuses(found)["training.seq_len"] == "applied"
    assert len(found.errors) == 3
    assert all(re.match(r".*run\.toml:\d+: ", error) for error in found.errors)


def test_test_data_that_this_host_lacks_is_named_before_a_run(write, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = write('hf_assets_path = "byte_tokenizer"\n[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n')
    assert (
        'dataloader.dataset must be data that this host has, got "c4_test"' in validate_options(find(file)).host_error
    )
    (tmp_path / "tests/assets/c4_test").mkdir(parents=True)
    assert validate_options(find(file)).host_error == ""


@pytest.mark.parametrize("table", ["checkpoint", pytest.param("checkpointer", marks=pytest.mark.since(4, "its name"))])
def test_error_spells_an_option_as_the_user_wrote_it(write, table):
    file = write(NEW + f'[{table}]\nenable = true\nfolder = "../outside"\n')
    (error,) = validate_options(find(file)).errors
    assert re.match(rf".*run\.toml:\d+: {table}\.folder must be a path below", error)


@pytest.mark.parametrize(
    ("base", "text", "message"),
    [
        (NEW, "[training]\nsteps = 0\n", "run.toml:5: training.steps must be at least 1, got 0."),
        (OLD, "[training]\nlocal_batch_size = 0\n", "run.toml:5: training.local_batch_size must be at least 1, got 0."),
        (
            OLD,
            "[optimizer]\nlr = -1\n",
            "run.toml:5: optimizer.lr must be valid for AdamW",
        ),
        (NEW, "[monarch]\nhosts_per_replica = 2\n", "run.toml:5: monarch.hosts_per_replica must be 1"),
    ],
)
def test_options_that_do_not_fit_are_placed_in_the_file(write, capsys, base, text, message):
    file = write(base + text)
    for verb in ("validate", "train"):
        assert main([verb, str(file)]) == 2
        assert f"{file.parent}/{message}" in capsys.readouterr().err


def test_what_only_this_machine_lacks_is_no_error(write, capsys):
    file = write(NEW + '[monarch]\nscheduler = "skypilot"\nhosts_per_replica = 2\n')
    assert main(["validate", str(file)]) == 0
    lacks = 'monarch.scheduler "skypilot" needs its client: pip install skypilot'
    assert f"run.toml is valid, but cannot be trained here: {lacks}" in capsys.readouterr().out
    assert main(["train", str(file)]) == 2
    assert f"run.toml:5: {lacks}" in capsys.readouterr().err


def test_validate_writes_nothing(write, tmp_path, capsys):
    assert main(["validate", str(write(NEW)), f"dump_folder={tmp_path / 'out'}"]) == 0
    assert not (tmp_path / "out").exists()


# A wrong key, type or value anywhere ---------------------------------------------------------------------------------

KEYS = {  # an option of each type, by dialect, with a value that is of no type that it takes
    NEW: {
        "training.steps": "x",
        "training.dtype": "fp8",
        "metrics.enable_wandb": 3,
        "lr_scheduler.min_lr_factor": [1],
        "compile.components": "model",
        "dataloader.dataset": 5,
        "monarch.num_replicas": "x",
        "monarch.scheduler": "pbs",
        "monarch.recovery.respawns": 1.5,
        "fault_tolerance.sync_steps": True,
        "activation_checkpoint.mode": "most",
    },
    OLD: {
        "training.steps": "x",
        "training.dtype": "fp8",
        "metrics.enable_wandb": 3,
        "profiling.profile_freq": "x",
        "job.print_config": 3,
        "optimizer.lr": "x",
        "optimizer.implementation": "fastest",
        "lr_scheduler.lr_min": [1],
        "checkpoint.enable_checkpoint": "yes",
        "quantize.linear.float8.filter_fqns": "output",
        "fault_tolerance.sync_steps": True,
        "monarch.num_replicas": "x",
    },
}


@settings(max_examples=60, deadline=None)
@given(st.data())
def test_wrong_value_names_file_line_and_option(tmp_path_factory, data):
    base = data.draw(st.sampled_from([NEW, OLD]))
    key = data.draw(st.sampled_from(sorted(KEYS[base])))
    error = error_of(tmp_path_factory, base, key, KEYS[base][key])
    assert re.match(rf"{{file}}:5: (section )?{re.escape(key)}".replace("{file}", r".*any\.toml"), error), error
    assert "must be" in error


def error_of(tmp_path_factory, base, key, value):
    """The one error of a file with one key."""
    file = tmp_path_factory.getbasetemp() / "any.toml"
    section, _, name = key.rpartition(".")
    file.write_text(f"{base}[{section}]\n{name} = {json.dumps(value)}\n")
    (error,) = validate_options(find(file)).errors
    return error


@pytest.mark.parametrize(
    "mistakes",
    [
        "trainig.steps=3 metrics.log_frq=1 monarch.sparez=1",
        "parallelism.tensor_parallel_degre=2 parallelism.expert_parallel_degre=2 parallelism.context_parallel_degree=x",
        "checkpoint.enable=maybe compile.enable=maybe compile.components=[{a:1}]",
        "optimizer.param_groups=[{pattern:a}] training.stepz=3 training.seq_len=a",
        "fault_tolerance.replica_id=1 torchtitan.converters.fp4.enable=true optimizer.param_groups.3.pattern=a",
    ],
)
def test_each_wrong_name_or_type_is_reported_once_with_its_place(mistakes):
    found = validate_options(find("llama3_debug", mistakes.split()))
    refused = {name for name, status in statuses(found).items() if status == "refused"}
    assert refused == {each.partition("=")[0] for each in mistakes.split()}
    assert [error.count("command line") for error in found.errors] == [1, 1, 1]
