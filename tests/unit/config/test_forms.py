"""A job means the same as TOML, YAML, a Hydra group, a dictionary, a ``DictConfig`` and arguments."""

import json
import random
import tomllib
from pathlib import Path

import pytest
import tomlkit
import yaml
from omegaconf import OmegaConf

from monarch_titan.cli.validate import validate_options
from monarch_titan.config.loader import find, load
from monarch_titan.config.recipes import composition
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.options.variables import expand_variables
from tests.support.threads.run import CHECKPOINTS, CONFIG
from tests.support.titan import option

SECRET = "made-up-4711"
SETUP = "source ${HOME}/env.sh; export TOKEN=${oc.env:MT_SECRET} A=${B:-c}"

BASE = {"torchtitan.module": "tests.support.threads.model", "torchtitan.config": "on_texts"}
RIGHT = {
    "dump_folder": ["out", "run_${oc.env:MT_NUMBER}", "${oc.env:MT_NUMBER}", "${oc.env:MT_UNSET,'a b'}"],
    "training.steps": [40, "${oc.env:MT_NUMBER}", "${oc.env:MT_UNSET,${oc.env:MT_NUMBER}}"],
    "training.seq_len": [16],
    "optimizer.lr": [1e-4, "${oc.env:MT_UNSET,3e-4}"],
    "lr_scheduler.decay_ratio": [0.5, None],
    "checkpoint.enable": [True, False],
    "checkpoint.interval": [7],
    "dataloader.infinite": [False],
    "validator.dataloader.dataset_path": ["texts"],
    "monarch.num_replicas": [5, "${oc.env:MT_NUMBER}"],
    "monarch.target_gpu": ["MI325X", None],
    "monarch.recovery.hang_timeout_seconds": [50],
    "monarch.recovery.outliers": ["off"],
    "monarch.slurm.time": ["24:00:00"],
    "monarch.slurm.account": ["012345"],
    "monarch.slurm.setup": [SETUP],
    "monarch.callback_options.Mine.size": [3, "${oc.env:MT_NUMBER}"],
    "fault_tolerance.outer_optimizer.orthogonalize": [True],
    "float8_comm.between_replicas": [True],
}
WRONG = {
    "monarch.nonsense": [1],
    "monarch.recovery.respawns": ["many"],
    "training.stepz": [3],
    "fault_tolerance.outer_optimizer.lr": [[1]],
    "metrics.log_freq": ["${oc.env:MT_UNSET}"],
}


@pytest.fixture(autouse=True)
def _folder_and_variables(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(composition.VARIABLE, raising=False)
    monkeypatch.setenv("MT_NUMBER", "4")
    monkeypatch.setenv("MT_SECRET", SECRET)


def spelled(job, dice):
    """Return the tables of a job, in which each dot of a path either stays in a key or opens a table."""
    tree = {}
    for path, value in job.items():
        first, *rest = path.split(".")
        keys = [first]
        for name in rest:
            # Within a dictionary, a dot would belong to the key.
            may_stay = "callback_options" not in ".".join(keys[:-1])
            keys = [*keys[:-1], f"{keys[-1]}.{name}"] if may_stay and dice.random() < 0.5 else [*keys, name]
        table = tree
        for key in keys[:-1]:
            table = table.setdefault(key, {})
        table[keys[-1]] = value
    return tree


def written(name, text):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text, encoding="utf-8")
    return name


def as_yaml(tree, dice):
    """Some people leave out the quotes, and comment out the last key of a table."""
    text = yaml.safe_dump(tree)
    if dice.random() < 0.5:
        for value in ("24:00:00", "012345", "off"):
            text = text.replace(f"'{value}'", value)
    return text + "".join(f"{name}:\n  # a: 1\n" for name in ("checkpoint", "training") if name not in tree)


def forms(job, dice):
    """Return the arguments of ``load`` for each form."""
    with_nulls = {path: "null" if value is None else value for path, value in job.items()}
    written("size/job.yaml", "# @package _global_\n" + as_yaml(spelled(job, dice), dice))
    return {
        "TOML": [written("job.toml", tomlkit.dumps(spelled(with_nulls, dice)))],
        "YAML": [written("job.yaml", as_yaml(spelled(job, dice), dice))],
        "group": [written("grouped.yaml", "defaults: [{size: job}, _self_]\n")],
        "dictionary": [spelled(job, dice)],
        "DictConfig": [OmegaConf.create(spelled(job, dice))],
        "part of a DictConfig": [OmegaConf.create({"job": spelled(job, dice)}).job],
        "arguments": [written("empty.toml", ""), *(f"{path}={json.dumps(value)}" for path, value in job.items())],
    }


def outcome(arguments):
    try:
        return tomllib.loads(to_toml(load(*arguments)))
    except ConfigError:
        return "refused"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(15))
@pytest.mark.ci(case="0]")
def test_random_job_is_one_configuration_or_is_refused_in_every_form(seed):
    dice = random.Random(seed)
    options = dice.sample(sorted(RIGHT.items()), 12)
    if is_wrong := seed % 3 == 0:
        options.append(sorted(WRONG.items())[seed // 3])
    job = BASE | {path: dice.choice(values) for path, values in options}
    outcomes = {name: outcome(arguments) for name, arguments in forms(job, dice).items()}
    assert (outcomes["arguments"] == "refused") == is_wrong
    for name, result in outcomes.items():
        assert result == outcomes["arguments"], name
    assert SECRET not in str(outcomes)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["YAML", "group", "dictionary", "part of a DictConfig"])
@pytest.mark.last_case_in_ci
def test_secret_is_in_no_file_of_the_run(run, form):
    job = tomllib.loads(CONFIG.read_text(encoding="utf-8"))
    job["monarch"]["slurm.setup"] = SETUP
    (source,) = forms(job, random.Random(0))[form]
    run.train(CHECKPOINTS, "training.steps=4", config=source)
    files = [path for path in run.folder.rglob("*") if path.is_file()]
    assert sum(b"${oc.env:MT_SECRET}" in path.read_bytes() for path in files) >= 3
    assert [path for path in files if SECRET.encode() in path.read_bytes()] == []
    assert SECRET not in str(run.replicas[0].trainer.config.to_dict())  # which W&B gets


def on_debug(text, *arguments):
    return load(written("mine.yaml", f"defaults: [llama3_debug, _self_]\n{text}\n"), *arguments)


@pytest.mark.slow
def test_null_and_an_option_without_a_value_keep_their_meaning():
    assert option(on_debug(""), "lr_scheduler.decay_ratio") is not None
    for text in ("lr_scheduler: {decay_ratio: null}", "lr_scheduler:\n  decay_ratio:"):
        assert option(on_debug(text), "lr_scheduler.decay_ratio") is None
    assert on_debug("activation_checkpoint: null") and find("mine.yaml").plain()["activation_checkpoint"] is None


def found(text, *arguments):
    return find(written("mine.yaml", text), arguments).plain()


def test_dots_stay_in_the_keys_of_a_dictionary():
    text = "monarch.kubernetes:\n  resources: {amd.com/gpu: 8, amd: 1}\n"
    assert found(text) == {"monarch": {"kubernetes": {"resources": {"amd.com/gpu": 8, "amd": 1}}}}
    options = found("monarch.callback_options.Mine: {rates: {layers.0: 1}}")["monarch"]["callback_options"]
    assert options == {"Mine": {"rates": {"layers.0": 1}}}


def test_dotted_key_changes_an_item_of_the_list_in_an_earlier_file():
    written("base.yaml", "data.sources: [{path: a}, {path: b}]\n")
    sources = found("defaults: [base, _self_]\ndataloader.sources.1.weight: 3\n")["dataloader"]["sources"]
    assert sources == [{"path": "a"}, {"path": "b", "weight": 3}]


def test_option_with_two_values_in_one_file_is_refused():
    with pytest.raises(ConfigError, match=r"monarch.num_replicas must be set once, got 2 and 5\.$"):
        found("monarch: {num_replicas: 2}\nmonarch.num_replicas: 5\n")


def test_variables_keep_their_rule_behind_references():
    config = OmegaConf.create(
        {
            "nodes": "${oc.env:MT_NUMBER}",
            "steps": {"4": 400},
            "cluster": {"setup": SETUP},
            "job": {
                "monarch": {
                    "num_replicas": "${nodes}",
                    "spares": "${oc.decode:${oc.select:nodes}}",
                    "slurm": "${cluster}",
                },
                "training": {"steps": "${steps.${nodes}}"},
            },
        }
    )
    monarch = {"num_replicas": 4, "spares": 4, "slurm": {"setup": SETUP}}
    assert find(config.job).plain() == {"monarch": monarch, "training": {"steps": 400}}
    assert SECRET in expand_variables(SETUP, "")


@pytest.mark.slow
def test_validate_refuses_only_the_wrong_ones_of_dotted_keys():
    text = "defaults: [llama3_debug, _self_]\nmonarch.spares: 1\nmonarch.nonsense: 1\ntraining.stepz: 2\n"
    rows = validate_options(find(written("mine.yaml", text))).rows
    assert {row.old for row in rows if row.status == "refused"} == {"monarch.nonsense", "training.stepz"}


TOML = '[torchtitan]\nmodule = "tests.support.threads.model"\nconfig = "on_texts"\n[training]\nseq_len = 8\n[monarch]\n'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("optimizer.lr = 3e-4", "did you mean optimizer.lr? Write optimizer.lr = 0.0003 above the first table."),
        ("sync_steps = 5", "Write fault_tolerance.sync_steps = 5 above the first table."),
        ("training.steps = 5", "did you mean training.steps? Write steps = 5 in the table of line 4."),
        ('dump_folder = "a"', 'Write dump_folder = "a" above the first table.'),
    ],
)
def test_option_under_the_wrong_table_gets_its_line(line, advice):
    with pytest.raises(ConfigError) as error:
        load(written("job.toml", TOML + line))
    assert str(error.value).startswith("job.toml:7: unknown option monarch.") and str(error.value).endswith(advice)
