"""A file, a function and a program give the same run."""

import copy
import json
import sys
import threading
import tomllib
from dataclasses import dataclass

import pytest
import torchtitan.config

import monarch_titan as mt
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.cli.validate import validate_options
from monarch_titan.config.checks import check
from monarch_titan.config.loader import find, load_given
from monarch_titan.config.writer import REPLACED, require_same_code, to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.options.sections import Monarch
from monarch_titan.plugin import prepare
from monarch_titan.titan import installed
from monarch_titan.training.callbacks import build_callbacks
from tests.support.programs import own_jobs

STOCK = (f"torchtitan.module={own_jobs.__name__}", "torchtitan.config=stock", "fault_tolerance.enable=true")
JOB = (
    *("hf_assets_path=byte_tokenizer", "parallelism.data_parallel_shard_degree=2", "monarch.scheduler=slurm"),
    *("monarch.num_replicas=2", "monarch.recovery.hang_timeout_seconds=700", "monarch.recovery.max_failures=2"),
    *("fault_tolerance.num_fragments=3", "training.disable_cuda_graphs=true"),
)


class Resolved(Exception):
    """Ends a start once its configuration is complete."""


@pytest.fixture
def started(monkeypatch):
    def stop(config):
        raise Resolved(config)

    def start(config):
        with pytest.raises(Resolved) as caught:
            mt.train(config, quiet=True)
        return caught.value.args[0]

    monkeypatch.setattr(prepare, "_adapt_host", stop)
    return start


def loaded(*options):
    return load_given(find(None, (*STOCK, *options))).config


def through_torchtitan(monkeypatch, *flags):
    monkeypatch.setattr(sys, "argv", ["train.py", "--module", own_jobs.__name__, "--config", "job", *flags])
    if installed.version() == "v4":
        return torchtitan.config.ConfigLoader().load().build().config
    return torchtitan.config.ConfigManager().parse_args(sys.argv[1:]).build().config


def test_all_ways_resolve_a_cluster_job_alike(started, monkeypatch):
    ways = loaded(*JOB), loaded("torchtitan.config=job"), own_jobs.change(loaded()), through_torchtitan(monkeypatch)
    ways = [started(each) for each in ways]
    first, *others = (tomllib.loads(to_toml(each)) | {"torchtitan": type(each.tokenizer)} for each in ways)
    assert others == [first] * 3
    options, monarch = installed.titan_options(ways[-1]), ways[-1].monarch
    assert (options.checkpoints, options.collective_timeout, first["fault_tolerance"]["sync_steps"]) == (True, 760, 21)
    assert (monarch.procs_per_host, monarch.recovery.respawns) == (2, 2)


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("monarch.spares", "2"),
        ("monarch.spares", None),
        ("monarch.spares", 1.5),
        ("monarch.global_batch", "2"),
        ("training.steps", "2"),
    ],
)
def test_wrong_type_gets_the_message_of_a_file(option, value):
    section, name = option.split(".")
    setattr(getattr(config := loaded(), section), name, value)
    with pytest.raises(ConfigError) as of_file:
        loaded(f"{option}={json.dumps(value)}")
    with pytest.raises(ConfigError) as of_program:
        mt.train(config, quiet=True)
    assert of_program.value.message == of_file.value.message


def test_options_of_the_file_outlast_the_changes_of_a_program(started):
    config = loaded("checkpoint.interval=7", "comm.train_timeout_seconds=50")
    config.monarch = Monarch(scheduler="slurm")
    options = installed.titan_options(started(config))
    assert (options.checkpoints, options.checkpoint_interval, options.collective_timeout) == (True, 7, 50)


def test_fault_tolerance_follows_the_replicas(started):
    plain = load_given(find(None, STOCK[:2])).config
    (windows := copy.deepcopy(plain)).fault_tolerance.sync_steps = 5
    assert started(windows).fault_tolerance.enable and not started(started(copy.deepcopy(plain))).fault_tolerance.enable
    assert not started(own_jobs.stock()).fault_tolerance.enable
    plain.monarch.num_replicas = 2
    assert started(plain).fault_tolerance.enable


def test_url_without_a_run_changes_no_default(started, bucket):
    config = own_jobs.stock()
    installed.options().complete_components(config, checkpoints=True)
    installed.titan_options(config).checkpoint_location = bucket.url
    assert not started(config).fault_tolerance.enable


def test_callbacks_can_be_classes_and_objects():
    (config := loaded()).monarch.callbacks = [own_jobs.Count]
    assert REPLACED not in to_toml(config) and f'"{own_jobs.__name__}.Count"' in to_toml(config)
    config.monarch.callbacks += [own_jobs.Count("a"), own_jobs.Count("b")]
    check(config)
    built = build_callbacks(config.monarch, config.monarch.callbacks)
    assert [each.name for each in built.values()] == ["plain", "a", "b"] and REPLACED in to_toml(config)
    config.monarch.callbacks = [own_jobs.Count(threading.Lock())]
    with pytest.raises(ConfigError, match=r"monarch.callbacks.0 must be picklable"):
        check(config)


class Own(mt.MonarchTrainer):
    @dataclass(kw_only=True, slots=True)
    class Config(mt.MonarchTrainer.Config):
        pass


def test_run_is_not_continued_without_the_trainer_of_its_program(tmp_path):
    (tmp_path / "config.toml").write_text(own := to_toml(Own.Config.based_on(loaded())), encoding="utf-8")
    point = ResumePoint(step=1, config_file=tmp_path / "config.toml")
    require_same_code(point, own)
    with pytest.raises(ConfigError, match="the trainer must be the one that a program has given this run"):
        require_same_code(point, to_toml(mt.load(tmp_path / "config.toml")))


@pytest.mark.parametrize(
    ("options", "count"),
    [
        ("fault_tolerance.sync_steps=0 monarch.spares=-1 monarch.callbacks=[no.Such]", 3),
        ("monarch.num_replicas=5000 monarch.min_replicas=2", 1),
        ("monarch.num_replica=3 monarch.min_replicas=2 fault_tolerance.sync_steps=0", 2),
        ("torchtitan.lora.rank=-1 parallelism.tensor_parallel_degree=0 float8_comm.min_numel=-1", 3),
        ("torchtitan.routing=hf monarch.num_replicas=0 torchtitan.lora.rank=-1", 3),
        ("training.steps=0 dataloader.dataset=local_text dataloader.dataset_path=no/such", 2),
    ],
)
def test_validate_lists_all_mistakes_but_none_that_follows_from_another(options, count):
    assert len(validate_options(find(None, (*STOCK, *options.split()))).errors) == count
