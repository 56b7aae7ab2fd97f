"""A user's module on its way from the controller to a rank. This process plays both."""

import importlib
import os
import sys
import textwrap
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torchtitan.trainer import Trainer

from monarch_titan.config.loader import load
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.titan import compat, installed, single_rank
from monarch_titan.titan.user_code import packing
from monarch_titan.titan.user_code.calls import STAND_INS, fit_to_replica, from_entry_point
from monarch_titan.titan.user_code.unpacking import check_patches, unpack

pytestmark = pytest.mark.both_versions

MODULE = """
import dataclasses, os, signal, threading, typing
from math import log
import monarch_titan as mt
from monarch_titan import titan

CALLS = []

@dataclasses.dataclass(kw_only=True, slots=True)
class Config(mt.MonarchTrainer.Config):
    own: typing.Any = None

{top}

def job():
    CALLS.append(1)
    config = Config.based_on(titan.debug_config("llama3"))
{body}
    return config
"""

PATCH = """
import functools
from torchtitan.trainer import Trainer

def apply():
    original = Trainer.close
    Trainer.close = functools.wraps(original)(lambda self: original(self))
"""


class Project:
    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.monkeypatch = monkeypatch
        self.name = f"own_{uuid.uuid4().hex}"
        self.warnings = []

    def load(self, body, *options, top=""):
        code = MODULE.format(top=top, body=textwrap.indent(textwrap.dedent(body), "    "))
        (self.folder / f"{self.name}.py").write_text(code)
        (self.folder / "job.toml").write_text(f'torchtitan = {{module = "{self.name}", config = "job"}}')
        importlib.invalidate_caches()
        return load(self.folder / "job.toml", *options)

    def pack(self, config):
        to_toml(config)  # a start calls the function again
        packing.require_packable(config)
        return packing.pack(config, packing.Program.running())

    def unpack(self, packed, **variables):
        del sys.modules[self.name]
        self.monkeypatch.setattr("cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID", {})  # as in a new process
        for name, value in variables.items():
            self.monkeypatch.setenv(name, value)
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(unpack, packed, self.warnings.append).result(60)

    def in_rank(self, config, **variables):
        return self.unpack(self.pack(config), **variables)


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(packing, "LIBRARIES", ("torchtitan.trainer",))
    monkeypatch.setattr(Trainer, "close", Trainer.close)
    monkeypatch.setattr(single_rank, "may_be_patched", True)
    for name in STAND_INS:
        monkeypatch.delenv(name, raising=False)
    return Project(tmp_path, monkeypatch)


def test_rank_calls_the_function_once_and_keeps_the_options(project):
    config = project.in_rank(project.load("config.training.steps = 5", "training.steps=7"))
    assert sys.modules[project.name].CALLS == [1]
    assert config.training.steps == 7
    assert project.warnings == []


def test_controller_sees_the_sizes_of_a_replica_only_in_the_users_code(project):
    body = 'config.own = [WORLD, os.environ["LOCAL_WORLD_SIZE"], os.getenv("GROUP_WORLD_SIZE"), "RANK" in os.environ]'
    sizes = ("monarch.hosts_per_replica=2", "monarch.procs_per_host=4")
    assert project.load(body, *sizes, top='WORLD = os.environ["WORLD_SIZE"]').own == ["8", "4", "2", False]
    assert not STAND_INS.keys() & os.environ.keys()


def test_sizes_that_are_set_later_reach_the_function(project):
    config = project.load('config.own = config.training.steps = int(os.getenv("WORLD_SIZE", 3))', "training.steps=7")
    assert config.own == 3
    config.monarch.procs_per_host = 4
    fit_to_replica(config)
    assert config.own == 4
    assert config.training.steps == 7


def test_values_follow_the_rank_unless_an_option_or_the_run_owns_them(project):
    body = """
        config.debug.seed = config.training.steps = 10 + RANK
        config.own = {"files": ["a"] * (RANK + 1)}
        config.dump_folder = f"run_{RANK}"
    """
    config = project.in_rank(project.load(body, "training.steps=7", top='RANK = int(os.environ["RANK"])'), RANK="1")
    assert config.debug.seed == 11
    assert config.own == {"files": ["a", "a"]}
    assert config.training.steps == 7
    assert config.dump_folder == "run_0"
    assert "own value of dump_folder:" in project.warnings[0]


def test_random_value_is_the_controllers(project):
    config = project.load('config.own = os.urandom(8).hex() + os.environ["WORLD_SIZE"]', "monarch.procs_per_host=2")
    assert project.in_rank(config, RANK="1", WORLD_SIZE="2").own == config.own


def test_host_gets_only_the_variables_that_the_function_looks_up(project, monkeypatch):
    monkeypatch.setenv("OWN_PATH", "texts")
    monkeypatch.setenv("OWN_OTHER", "stays here")
    packed = project.pack(project.load('dict(os.environ); CALLS.append(os.environ["OWN_PATH"])'))
    monkeypatch.delenv("OWN_PATH")
    project.unpack(packed)
    assert sys.modules[project.name].CALLS == [1, "texts"]
    assert b"stays here" not in packed


def test_function_that_fails_in_a_rank_gives_a_warning(project):
    body = 'config.own = lambda: 5\nif os.getenv("RANK"): raise SystemExit("no such file")'
    assert project.in_rank(project.load(body), RANK="0").own() == 5
    assert "SystemExit: no such file" in project.warnings[0]


def test_function_may_work_only_once(project):
    assert project.in_rank(project.load("assert len(CALLS) == 1; config.own = 5")).own == 5


@pytest.mark.parametrize("value", ["threading.Lock()", "(n for n in [1])", "lambda: CALLS", "open(__file__)"])
def test_object_is_the_ranks_own(project, value):
    config = project.in_rank(project.load(f"config.own = [{value}]; CALLS.extend(config.own)", "training.seq_len=64"))
    assert config.own[0] is sys.modules[project.name].CALLS[-1]


def test_memory_is_estimated_with_an_object_that_cannot_be_copied(project):
    config = project.load("config.own = threading.Lock()")
    assert installed.meta_model(config).config.own is config.own


def test_local_trainer_is_the_ranks_own(project):
    body = """
        from torchtitan.trainer import Trainer
        class Local(Trainer):
            lock = threading.Lock()
            @dataclasses.dataclass(kw_only=True, slots=True)
            class Config(Trainer.Config):
                pass
        CALLS.append(Local)
        config = Local.Config(**{f.name: getattr(config, f.name) for f in dataclasses.fields(Local.Config)})
    """
    config = project.in_rank(project.load(body))
    assert issubclass(compat.owner(type(config)), sys.modules[project.name].CALLS[-1])


def test_changes_of_a_program_stay(project):
    top = "SCALE = 1\nclass Box: size = 1"
    config = project.load("config.own = [Box(), lambda: SCALE]", top=top)
    config.own[0].size = 2
    sys.modules[project.name].SCALE = 3
    box, scale = project.in_rank(config).own
    assert box.size == 2
    assert scale() == 3
    assert project.warnings[0].startswith("own.1 uses other values in a rank")


def test_flags_of_the_entry_point_stay(project):
    project.load('config.own = threading.Lock(); config.debug.seed = config.training.steps = int(os.getenv("RANK", 9))')
    config = sys.modules[project.name].job()
    config.training.steps = 7
    with from_entry_point(config, project.name, "job"):
        config = project.in_rank(config, RANK="1")
    assert config.training.steps == 7
    assert config.debug.seed == 1


def test_unpicklable_object_of_a_program_is_refused(project):
    config = project.load("pass")
    config.own = {"guard": threading.Lock()}
    with pytest.raises(ConfigError, match=r"^own\.guard must be picklable, or be made by the function .*_thread\.lock"):
        packing.require_packable(config)


@pytest.mark.parametrize("at_import", [True, False])
def test_patch_of_a_program_is_imported_or_named(project, at_import):
    name = f"{project.name}_patch"
    (project.folder / f"{name}.py").write_text(PATCH + ("apply()" if at_import else ""))
    config = project.load("pass")
    original = Trainer.close
    importlib.import_module(name).apply()
    packed = project.pack(config)
    Trainer.close = original
    del sys.modules[name]
    project.unpack(packed)
    check_patches(packed, project.warnings.append)
    assert single_rank._patch() == ("the patch of torchtitan.trainer.Trainer.close" if at_import else None)
    assert (Trainer.close is not original) == at_import
    assert any("change to torchtitan.trainer.Trainer.close:" in text for text in project.warnings) != at_import


def test_setting_of_a_program_is_named(project, monkeypatch):
    with monkeypatch.context() as program:
        program.setattr(torch.backends.cudnn, "benchmark", True)
        packed = project.pack(project.load("pass"))
    project.unpack(packed)
    assert "torch.backends.cudnn.benchmark" in project.warnings[0]
