"""``validate`` says of every key what became of it, and goes on after the first mistake."""

import json
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from monarch_titan.cli.main import main
from monarch_titan.cli.validate import validate_options
from monarch_titan.config.loader import find
from monarch_titan.titan import installed
from tests.support.titan import says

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


def test_mistake_of_two_keys_together_is_told_once(write):
    text = "[checkpoint]\nenable = true\ninitial_load_in_hf = true\ninitial_load_model_only = false\n"
    (error,) = validate_options(find(write(NEW + text))).errors
    assert "initial_load_in_hf requires initial_load_model_only" in error


@pytest.mark.parametrize("table", ["checkpoint", pytest.param("checkpointer", marks=pytest.mark.since(4, "its name"))])
def test_error_spells_an_option_as_the_user_wrote_it(write, table):
    file = write(NEW + f'[{table}]\nenable = true\nfolder = "../outside"\n')
    (error,) = validate_options(find(file)).errors
    assert re.match(rf".*run\.toml:\d+: {table}\.folder must be a path below", error)


def test_base_that_is_wrong_is_told_once(write):
    found = validate_options(find(write(NEW.replace("diloco", "dilco") + '[training]\nsteps = "x"\n')))
    (error,) = found.errors
    assert "did you mean llama3_debug_diloco?" in error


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


def test_the_file_is_named_where_the_option_is_not_in_it(write, capsys):
    file = write(NEW)
    assert (
        main(["validate", str(file), "training.steps=60", "fault_tolerance.sync_steps=7", "monarch.num_replicas=0"])
        == 2
    )
    assert "error: command line: monarch.num_replicas must be at least 1, got 0." in capsys.readouterr().err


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


def test_printed(write, capsys):
    main(["validate", file := str(write(OLD + "[training]\ndataset = 'c4'\n[validation]\nseq_len = 64\n"))])
    lines, applied = capsys.readouterr().out.splitlines(), 'applied     training.dataset -> dataloader.dataset = "c4"'
    assert "run.toml is valid" in lines[0] and lines[1] == "written for TorchTitan 0.1 and 0.2, llama3 debugmodel"
    assert applied not in lines and lines[-1].endswith("; --all lists them")
    main(["validate", file, "--all"])
    assert applied in capsys.readouterr().out.splitlines()
    assert "not applied validation.seq_len = 64   TorchTitan 0.3 validates with training.seq_len" in lines
    assert says("\n".join(lines), "default     training.disable_cuda_graphs = true   default of TorchTitan 0.1 and 0.2")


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


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.data())
def test_wrong_key_names_file_line_and_the_nearest_right_one(tmp_path_factory, data):
    base = data.draw(st.sampled_from([NEW, OLD]))
    key = data.draw(st.sampled_from(sorted(KEYS[base])))
    section, _, name = key.rpartition(".")
    place = data.draw(st.integers(1, len(name) - 1))
    slip = name[:place] + data.draw(st.sampled_from(["q", "zz"])) + name[place:]
    error = error_of(tmp_path_factory, base, f"{section}.{slip}", 1)
    assert re.match(rf".*any\.toml:5: unknown option {re.escape(section)}\.{slip}; did you mean ", error), error
    assert f"did you mean {key}" in error


def error_of(tmp_path_factory, base, key, value):
    """The one error of a file with one key."""
    file = tmp_path_factory.getbasetemp() / "any.toml"
    section, _, name = key.rpartition(".")
    file.write_text(f"{base}[{section}]\n{name} = {json.dumps(value)}\n")
    (error,) = validate_options(find(file)).errors
    return error


def test_keys_of_the_tests_are_options():
    assert (
        set(KEYS[NEW]) - {key for key in KEYS[NEW] if key.startswith("activation")}
        <= installed.options().native_paths()
    )


@pytest.mark.parametrize(
    "mistake",
    [
        "checkpoint.interval=-1",
        "checkpoint.export_dtype=x",
        "lr_scheduler.decay_ratio=7",
        "optimizer.lr=-1",
        "training.max_norm=-1",
        "training.mixed_precision_param=x",
    ],
)
@pytest.mark.parametrize("other", ["validator.stepz=3", "monarch.spares=-1"])
def test_search_continues_after_an_option_that_has_moved(mistake, other):
    found = validate_options(find("llama3_debug", ["checkpoint.enable=true", mistake, other]))
    assert len(found.errors) == 2
    refused = {name for name, status in statuses(found).items() if status == "refused"}
    assert refused == {each.partition("=")[0] for each in (mistake, other)}


@pytest.mark.parametrize(
    ("options", "mistakes"),
    [
        ("lr_scheduler.warmup_steps=-1 lr_scheduler.decay_ratio=3", 2),
        ("checkpoint.enable=true checkpoint.interval=0 checkpoint.keep_latest_k=1", 2),
        pytest.param(
            "profiler.enable_profiling=true profiler.profile_freq=2",
            1,
            marks=pytest.mark.since(4, "the profiler's section of 0.3 does not check its keys together"),
        ),
        ("compile.components.9=loss", 1),
    ],
)
def test_search_continues_after_the_mistakes_of_one_table(options, mistakes):
    errors = validate_options(find("llama3_debug", [*options.split(), "monarch.spares=-1"])).errors
    assert len(set(errors)) == len(errors) == mistakes + 1
    assert any("monarch.spares must" in line for line in errors)


def test_unknown_key_does_not_refuse_keys_that_are_valid_together(write):
    model = '[model]\nname = "deepseek_v3"\nflavor = "debugmodel"\nhf_assets_path = "byte_tokenizer"\nof_a_fork = 1\n'
    found = validate_options(
        find(write(f"{model}[parallelism]\nexpert_parallel_degree = 2\n[monarch]\nprocs_per_host = 2"))
    )
    assert [name for name, status in statuses(found).items() if status == "refused"] == ["model.of_a_fork"]
    assert len(found.errors) == 1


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


def test_key_is_named_without_which_torchtitan_accepts_its_section(write):
    file = write(NEW + "[checkpoint]\nenable = true\ninterval = 4\n")
    result = validate_options(find(file, ["checkpoint.keep_latest_k=1"]))
    assert [row.old for row in result.rows if row.status == "refused"] == ["checkpoint.keep_latest_k"]
    assert result.errors[0].startswith("command line: checkpoint: We need to maintain at least 2")
