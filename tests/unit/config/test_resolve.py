"""``resolve`` returns a copy, which is the same whether arguments or a program have set the options."""

import copy
import dataclasses
import json
import sys
import threading
import tomllib

import pytest
import torchtitan.config

import monarch_titan as mt
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.config.checks import check
from monarch_titan.config.copies import copy_tree
from monarch_titan.config.defaults import FOLLOWS
from monarch_titan.config.loader import find, load_given
from monarch_titan.config.origins import (
    CHECKPOINTS,
    ENABLE,
    MOMENTUM,
    NESTEROV,
    RANKS,
    SYNC_STEPS,
    values_of,
)
from monarch_titan.config.resolve import resolve
from monarch_titan.config.timeouts import COLLECTIVE_TIMEOUTS
from monarch_titan.config.writer import to_toml
from monarch_titan.options.given import lookup
from monarch_titan.options.sections import Base, FaultTolerance
from monarch_titan.plugin import api
from monarch_titan.plugin.prepare import prepare
from monarch_titan.runtime import entry_point
from monarch_titan.titan import installed
from monarch_titan.titan.checks.checkpoint_checks import recorded
from tests.support.published import save_model

RECOVERY = "monarch.recovery"
FAILURES = f"{RECOVERY}.max_failures"
BACKOFF = f"{RECOVERY}.backoff_seconds"
HANG = f"{RECOVERY}.hang_timeout_seconds"
FRAGMENTS = "fault_tolerance.num_fragments"
SHARDS = "parallelism.data_parallel_shard_degree"
PLAIN = {"torchtitan.module": "llama3", "torchtitan.config": "llama3_debugmodel"}

# The options of the file, those that are set later, an option that follows them, and its value.
TABLE = [
    ({}, {"monarch.scheduler": "slurm"}, CHECKPOINTS, True),
    ({}, {"monarch.min_replicas": 1}, ENABLE, True),
    ({}, {"monarch.num_replicas": 1}, ENABLE, True),
    ({}, {"monarch.slurm.partition": "a"}, ENABLE, True),
    ({}, {RANKS: 8, ENABLE: False}, ENABLE, False),
    ({SHARDS: 2}, {SHARDS: 4}, RANKS, 4),
    ({FAILURES: 2}, {FAILURES: 3}, f"{RECOVERY}.respawns", 3),
    ({FAILURES: 2}, {FAILURES: 9, f"{RECOVERY}.respawns": 2}, f"{RECOVERY}.respawns", 2),
    ({BACKOFF: 900.0}, {BACKOFF: 800.0}, f"{RECOVERY}.max_backoff_seconds", 800),
    ({HANG: 900.0}, {HANG: 1000.0}, f"{RECOVERY}.stall_timeout_seconds", 1000),
    ({HANG: 900.0}, {HANG: 700.0}, "comm.train_timeout_seconds", 760),
    ({}, {"fault_tolerance.process_group_timeout_ms": 900_000}, "comm.init_timeout_seconds", 960),
    ({MOMENTUM: 0.0}, {MOMENTUM: 0.9}, NESTEROV, True),
    ({MOMENTUM: 0.0}, {MOMENTUM: 0.9, NESTEROV: False}, NESTEROV, False),
    ({}, {MOMENTUM: 0.0}, NESTEROV, False),
    ({}, {MOMENTUM: 0.9}, "fault_tolerance.outer_optimizer.ramp_momentum", False),
    ({FRAGMENTS: 3}, {FRAGMENTS: 2}, SYNC_STEPS, 20),
]


def loaded(options, base=PLAIN):
    return load_given(find(None, [f"{name}={json.dumps(value)}" for name, value in (base | options).items()])).config


def changed(config, options):
    for option, value in options.items():
        table, _, name = option.rpartition(".")
        setattr(lookup(config, table), name, value)
    return config


@pytest.mark.parametrize(("first", "later", "follower", "value"), TABLE)
def test_option_resolves_alike_as_attribute_and_as_argument(first, later, follower, value):
    of_program = resolve(changed(loaded(first), later)).config
    of_arguments = resolve(loaded(first | later)).config
    assert values_of(of_program)[follower] == value
    assert values_of(of_program) == values_of(of_arguments)
    assert of_program.training == of_arguments.training


def test_table_has_every_default_that_follows():
    assert {*FOLLOWS, *COLLECTIVE_TIMEOUTS} <= {follower for _, _, follower, _ in TABLE}


def test_old_file_gets_replicas_from_a_program():
    config = loaded({}, {"model.name": "llama3"})
    assert not resolve(config).config.fault_tolerance.enable
    assert resolve(changed(config, {"monarch.num_replicas": 2})).config.fault_tolerance.enable


@pytest.mark.slow
def test_published_model_gets_its_outer_optimizer_with_the_replicas_of_a_program(tmp_path):
    model = {"torchtitan.model": str(save_model(tmp_path / "tiny", "llama_tied")), "activation_checkpoint.mode": "none"}
    replicas = {"monarch.num_replicas": 2}
    section = resolve(changed(loaded({}, model), replicas)).config.fault_tolerance
    assert section == resolve(loaded(replicas, model)).config.fault_tolerance
    assert section.outer_optimizer.momentum == 0


def test_sweep_over_the_momentum_gets_nesterov_back():
    config = loaded({})
    used = [lookup(resolve(changed(config, {MOMENTUM: each})).config, NESTEROV) for each in (0.0, 0.9)]
    assert used == [False, True]


def test_new_section_and_deep_copy_keep_fault_tolerance_off():
    replaced = changed(loaded({}), {RANKS: 2})
    replaced.fault_tolerance = FaultTolerance(enable=False)
    copied = copy.deepcopy(changed(loaded({}), {RANKS: 2, ENABLE: False}))
    assert not resolve(replaced).config.fault_tolerance.enable
    assert not resolve(copied).config.fault_tolerance.enable


def test_assignment_counts_as_set_even_if_it_repeats_the_loaded_value():
    config = resolve(changed(loaded({ENABLE: True}), {SYNC_STEPS: 20, FRAGMENTS: 3})).config
    with pytest.raises(mt.ConfigError, match=r"sync_steps must be divisible by .*got 20"):
        check(config)


def one_replica():
    return changed(loaded({SHARDS: 2}), {"monarch.num_replicas": 1, SHARDS: 4})


@pytest.mark.until(3, "only 0.3 builds the configuration again")
def test_origins_outlast_the_parser_of_torchtitan(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py", "--module", __name__, "--config", "one_replica"])
    config = resolve(torchtitan.config.ConfigManager().parse_args(sys.argv[1:])).config
    assert config.fault_tolerance.enable
    assert config.monarch.procs_per_host == 4


@dataclasses.dataclass
class Best(mt.Callback):
    loss: float = 0.0


class Counting(mt.RecoveryPolicy):
    calls = 0

    def next(self, failures, cause=""):
        self.calls += 1
        return super().next(failures, cause)


def test_start_changes_no_option_of_the_caller_and_shares_its_objects(tmp_path):
    config = mt.load("llama3_debug", f"dump_folder={tmp_path}", "debug.seed=null")
    changed(config, {"monarch.scheduler": "ssh", "monarch.callbacks": [Best()], RECOVERY: Counting()})
    before = repr(config)
    with prepare(config, []) as plan:
        assert plan.config.monarch.callbacks[0] is config.monarch.callbacks[0]
        assert plan.config.torchtitan.start.special_inputs == []
    assert repr(config) == before
    assert config.torchtitan.start.special_inputs is None
    assert config.monarch.recovery.calls == plan.config.monarch.recovery.calls > 0
    stored = tomllib.loads(to_toml(plan.config)), recorded(plan.config), plan.config.to_dict()
    assert [name for each in stored for name in each["torchtitan"] if name.startswith("_")] == []


def test_copy_runs_no_constructor_and_keeps_objects_and_aliases():
    @dataclasses.dataclass
    class Node:
        items: list
        size: int = 1

        def __post_init__(self):
            self.size *= 2

    node = Node([threading.Lock()])
    node.items.append({"parent": node})
    copied = copy_tree(node)
    assert copied.size == 2
    assert copied.items[0] is node.items[0]
    assert copied.items[1]["parent"] is copied is not node


def test_torchrun_gets_the_defaults_but_keeps_checkpoints_seed_and_routers():
    config = entry_point.resolve_for_torchrun(
        changed(loaded({"torchtitan.routing": "auto"}), {"monarch.scheduler": "ssh"})
    )
    options = installed.titan_options(config)
    assert config.torchtitan.tokenization == "transformers"
    assert (options.checkpoints, options.seed, config.torchtitan.routing) == (False, None, "auto")


def test_train_takes_the_configuration_of_plain_torchtitan(monkeypatch):
    started = []
    monkeypatch.setattr(api, "run", lambda config, *_: started.append(resolve(config).config))
    mt.train(installed.base_configs().base_config(Base(module="llama3", config="llama3_debugmodel")), quiet=True)
    assert [(type(each), each.fault_tolerance.enable) for each in started] == [(mt.MonarchTrainer.Config, False)]


def test_sum_on_gpus_has_ten_minutes_unless_the_user_sets_another_limit(tmp_path):
    def limit(*options, previous=ResumePoint()):  # noqa: B008 (it is frozen)
        return resolve(mt.load("llama3_debug", *options), previous).config.fault_tolerance.process_group_timeout_ms

    assert limit() == limit("cluster=slurm", "monarch.require_gpus=false") == 30_000
    assert limit("cluster=slurm") == 600_000
    assert limit("cluster=slurm", "fault_tolerance.process_group_timeout_ms=30000") == 30_000
    (stored := tmp_path / "config.toml").write_text("fault_tolerance.process_group_timeout_ms = 30000\n")
    assert limit("cluster=slurm", previous=ResumePoint(step=5, config_file=stored)) == 600_000
