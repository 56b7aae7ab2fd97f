"""A user's module on its way from the controller to a rank. This process plays both."""

import functools
import importlib
import inspect
import os
import pickle
import sys
import textwrap
import threading
import types
import uuid
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import SourceFileLoader

import pytest
import torch
from torchtitan.trainer import Trainer

from monarch_titan.config.loader import load
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.runtime.late_sources import LateSources
from monarch_titan.titan.rank_setup import unpack
from monarch_titan.titan.user_code import packing
from monarch_titan.titan.user_code.agreement import ConfigValue, OwnValues, RankValues
from monarch_titan.titan.user_code.calls import STAND_INS, drawn_paths, fit_to_replica, from_entry_point
from monarch_titan.titan.user_code.settings import torch_settings
from monarch_titan.titan.user_code.source_files import freeze

pytestmark = pytest.mark.slow

MODULE = """
import dataclasses, os, signal, threading, typing
from math import log
import monarch_titan as mt
from monarch_titan.titan import installed

CALLS = []

@dataclasses.dataclass(kw_only=True, slots=True)
class Config(mt.MonarchTrainer.Config):
    own: typing.Any = None

{top}

def job():
    CALLS.append(1)
    config = Config.based_on(installed.base_configs().debug_config("llama3"))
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
        self.values = None
        """The controller's record, from ``pack`` on."""

    def load(self, body, *options, top=""):
        code = MODULE.format(top=top, body=textwrap.indent(textwrap.dedent(body), "    "))
        (self.folder / f"{self.name}.py").write_text(code)
        (self.folder / "job.toml").write_text(f'torchtitan = {{module = "{self.name}", config = "job"}}')
        importlib.invalidate_caches()
        return load(self.folder / "job.toml", *options)

    def pack(self, config):
        to_toml(config)  # a start calls the function again
        packing.require_packable(config)
        self.values = RankValues(drawn_paths(config))
        return packing.pack(config, packing.ProgramState.running(config))

    def _agree(self, report):
        answers = []
        self.values.ask(report, answers.append)
        (answer,) = answers
        return answer

    def unpack(self, packed, **variables):
        sys.modules.pop(self.name, None)
        self.monkeypatch.setattr("cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID", {})  # as in a new process
        for name, value in ({"RANK": "0"} | variables).items():
            self.monkeypatch.setenv(name, value)
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(unpack, packed, self.folder / "run", self._agree).result(60)

    def in_rank(self, config, **variables):
        """Return the configuration of a rank. Rank 0 has started before."""
        packed = self.pack(config)
        if variables.get("RANK", "0") != "0":
            self.unpack(packed, **variables | {"RANK": "0"})
        return self.unpack(packed, **variables)


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(packing, "LIBRARIES", ("torchtitan.trainer",))
    monkeypatch.setattr(sys, "argv", list(sys.argv))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # an edit may keep the size and the second
    monkeypatch.setattr(Trainer, "close", Trainer.close)
    for name in STAND_INS:
        monkeypatch.delenv(name, raising=False)
    return Project(tmp_path, monkeypatch)


def test_rank_calls_the_function_once_and_keeps_the_options(project):
    config = project.in_rank(project.load("config.training.steps = 5", "training.steps=7"))
    assert sys.modules[project.name].CALLS == [1]
    assert config.training.steps == 7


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


def test_own_files_for_each_rank_are_refused_where_the_run_divides_them(project):
    for rank in "01":
        (project.folder / f"{rank}.txt").write_text("text")
    body = f"""
        from monarch_titan.titan.text_loader import LocalTextDataLoader
        config.dataloader = LocalTextDataLoader.Config(dataset_path=f"{project.folder}/{{os.getenv('RANK', 0)}}.txt")
    """
    with pytest.raises(ConfigError, match=r"gives each rank its own dataloader\.dataset_path"):
        project.in_rank(project.load(body), RANK="1")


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


def test_function_that_fails_in_a_rank_gives_the_controllers_result(project):
    body = 'config.own = lambda: 5\nif os.getenv("RANK"): raise SystemExit("no such file")'
    assert project.in_rank(project.load(body), RANK="0").own() == 5


@pytest.mark.parametrize("value", ["threading.Lock()", "(n for n in [1])", "lambda: CALLS", "open(__file__)"])
@pytest.mark.last_case_in_ci
def test_object_is_the_ranks_own(project, value):
    config = project.in_rank(project.load(f"config.own = [{value}]; CALLS.extend(config.own)", "training.seq_len=64"))
    assert config.own[0] is sys.modules[project.name].CALLS[-1]


def test_changes_of_a_program_stay(project):
    top = "SCALE = 1\nclass Box: size = 1"
    config = project.load("config.own = [Box(), lambda: SCALE]", top=top)
    config.own[0].size = 2
    sys.modules[project.name].SCALE = 3
    box, scale = project.in_rank(config).own
    assert box.size == 2
    assert scale() == 3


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
@pytest.mark.last_case_in_ci
def test_patch_from_a_module_of_the_program_is_made_once(project, at_import):
    name = f"{project.name}_patch"
    (project.folder / f"{name}.py").write_text(PATCH + ("apply()" if at_import else ""))
    config = project.load("pass")
    original = Trainer.close
    module = importlib.import_module(name)
    if not at_import:
        module.apply()
    packed = project.pack(config)
    Trainer.close = original
    del sys.modules[name]
    project.unpack(packed)
    assert Trainer.close.__wrapped__ is original


def in_main(monkeypatch, code, **names):
    """Run code as a program or a notebook does."""
    main = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    vars(main).update(names)
    exec(textwrap.dedent(code), vars(main))
    return main


@pytest.mark.parametrize("decorator", ["", "@functools.wraps(plain)"])
@pytest.mark.last_case_in_ci
def test_patch_of_main_reaches_the_rank_and_shares_its_globals_with_the_configuration(project, monkeypatch, decorator):
    config = project.load("pass")
    original = Trainer.close
    code = f"""
        import functools
        plain = Trainer.close
        SCALE = 1
        {decorator}
        def close(self):
            return plain, SCALE
        def double():
            global SCALE
            SCALE *= 2
        Trainer.close = close
        config.own = double
    """
    in_main(monkeypatch, code, Trainer=Trainer, config=config)
    packed = project.pack(config)
    Trainer.close = original
    in_main(monkeypatch, "")
    project.unpack(packed).own()
    assert Trainer.close(None) == (original, 2)


def test_patch_that_cannot_be_sent_is_refused_before_the_start(project, monkeypatch):
    config = project.load("pass")
    in_main(monkeypatch, "Trainer.close = lambda self: lock", Trainer=Trainer, lock=threading.Lock())
    with pytest.raises(ConfigError, match=r"change to torchtitan\.trainer\.Trainer\.close cannot be sent.*lock"):
        packing.require_packable_patches(config, packing.ProgramState.running(config))


MODEL = """
SCALE = 1
NAME: str = "small"
CALLED = False

def activation(x):
    return x

class Block:
    width = 4

    def forward(self):
        global CALLED
        CALLED = True
        return SCALE
"""


def test_changes_to_the_users_model_reach_the_rank_but_not_those_that_it_makes_itself(project, monkeypatch):
    config = project.load("pass", top=MODEL)
    code = """
        import math
        model.Block().forward()
        plain = model.Block.forward
        model.Block.forward = lambda self: -plain(self)
        model.SCALE, model.NAME, model.Block.width, model.activation = 3, "large", 8, math.sqrt
    """
    in_main(monkeypatch, code, model=sys.modules[project.name])
    project.in_rank(config)
    model = sys.modules[project.name]
    assert (model.CALLED, model.NAME, model.Block.width, model.activation(9)) == (False, "large", 8, 3)
    assert model.Block().forward() == -3


KNOBS = """
FRACTION = 1 / 8
TABLE = {"a": 1}
IS_MAIN = False
SCALE = 1

def part(value):
    FRACTION = 0
    return value
"""


@pytest.fixture
def knobs(project):
    names = [f"{project.name}_knobs", f"{project.name}_user"]
    (project.folder / f"{names[0]}.py").write_text(KNOBS)
    (project.folder / f"{names[1]}.py").write_text(f"from {names[0]} import SCALE")
    importlib.invalidate_caches()
    return importlib.import_module(names[0])


def knobs_in_rank(project, config, knobs, **variables):
    packed = project.pack(config)
    if variables:
        project.unpack(packed)
    for name in (knobs.__name__, f"{project.name}_user"):
        sys.modules.pop(name, None)
    project.unpack(packed, **variables)
    return sys.modules[knobs.__name__]


def test_assignments_in_the_programs_text_reach_the_rank(project, knobs):
    knobs.FRACTION = 0.5
    knobs.TABLE["a"] = 2
    knobs.part = functools.partial(abs, -7)
    knobs.SCALE = 2
    config = project.load("pass", top=f"import {project.name}_user")
    found = knobs_in_rank(project, config, knobs)
    assert found is not knobs and (found.FRACTION, found.TABLE, found.part()) == (0.5, {"a": 2}, 7)
    assert sys.modules[f"{project.name}_user"].SCALE == 2


def test_edit_of_a_constant_is_no_patch_but_one_set_by_a_computed_name_is(project, knobs):
    config = project.load("pass", top=f"import {project.name}_user")
    file = project.folder / f"{project.name}_user.py"
    file.write_text("LIMIT = 1")
    edited = importlib.reload(sys.modules[file.stem])
    file.write_text("LIMIT = 2")
    setattr(knobs, "is_main".upper(), True)
    assert edited.LIMIT == 1 and knobs_in_rank(project, config, knobs).IS_MAIN
    assert sys.modules[file.stem].LIMIT == 2


def test_program_that_changes_nothing_has_no_patches(project):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(packing, "LIBRARIES", ("torchtitan", "torch.nn"))
        patches = packing.ProgramState.running(project.load("pass")).patches
    assert [each for each in patches if not each.module.startswith(("tests", "own_"))] == []


SETTINGS = """
torch.set_float32_matmul_precision(["highest", "high"][on])
torch.use_deterministic_algorithms(bool(on), warn_only=bool(on))
torch.backends.cuda.enable_flash_sdp(not on)
torch.backends.cudnn.benchmark = bool(on)
torch.set_flush_denormal(bool(on))
torch._dynamo.config.recompile_limit = [8, 64][on]
"""


def test_settings_of_a_program_reach_the_rank(project, monkeypatch):
    monkeypatch.setenv("RANK", "0")
    config = project.load("pass")
    try:
        exec(SETTINGS, {"torch": torch, "on": 1})
        wanted = torch_settings()
        packed = project.pack(config)
        exec(SETTINGS, {"torch": torch, "on": 0})
        unpack(packed, project.folder, project._agree)  # on this thread, since the compiler has settings for each
        assert torch_settings() == wanted and (torch.tensor([1e-37]) / 1000).item() == 0
        assert (torch.get_float32_matmul_precision(), torch._dynamo.config.recompile_limit) == ("high", 64)
    finally:
        exec(SETTINGS, {"torch": torch, "on": 0})


DRAWS = {"in the function": ("", "os.urandom(8).hex()"), "at import": ("DRAWN = os.urandom(8).hex()", "DRAWN")}


@pytest.mark.parametrize("place", DRAWS)
@pytest.mark.parametrize("rank", ['os.environ["RANK"]', 'os.environ.get("RANK", "0")', 'os.getenv("RANK", 0)'])
@pytest.mark.last_case_in_ci
def test_drawn_value_is_the_controllers_beside_one_that_follows_the_rank(project, place, rank):
    top, drawn = DRAWS[place]
    config = project.load(f"config.own = [{drawn}, int({rank})]", top=top)
    packed = project.pack(config)
    assert [project.unpack(packed, RANK=rank).own for rank in "0101"] == [[config.own[0], int(each)] for each in "0101"]


@pytest.mark.parametrize("edit", ["change", "delete"])
@pytest.mark.parametrize("late", ["late.py", "late/__init__.py", "late/inner.py"])
@pytest.mark.last_case_in_ci
def test_rank_imports_the_files_of_the_start(project, monkeypatch, edit, late):
    file = project.folder / f"{project.name}_{late}"
    file.parent.mkdir(exist_ok=True)
    file.write_text("def kind():\n    return 'web'\n")
    name = f"{project.name}_{late}".removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    config = project.load('CALLS.append("web")')
    packed = project.pack(config)
    sources = pickle.loads(pickle.dumps(freeze(config)))
    for each in (file, project.folder / f"{project.name}.py"):
        each.write_text(each.read_text().replace("web", "code")) if edit == "change" else each.unlink()
    assert sources.is_edited(project.name)
    importlib.invalidate_caches()
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(SourceFileLoader, "get_code", SourceFileLoader.get_code)
    monkeypatch.setattr(LateSources, "watch", lambda _: None)  # its hook could never be removed
    sources.install(project.folder / "notes")
    project.unpack(packed)
    assert sys.modules[project.name].CALLS == [1, "web"]
    module = importlib.import_module(name)
    assert (module.kind(), module.__file__) == ("web", str(file))
    assert "web" in inspect.getsource(module.kind)


def test_rank_gets_no_answer_before_rank_0_has_shown_what_is_drawn():
    values = RankValues([])
    answers = {}
    for rank, paths in ((1, ["seed", "shard"]), (0, ["seed"])):
        assert answers == {}
        report = OwnValues(
            rank=rank, values={(path,): ConfigValue(path, b"") for path in paths}, repeats_controller=True
        )
        values.ask(report, lambda answer, rank=rank: answers.update({rank: list(answer)}))
    assert answers == {0: [], 1: [("shard",)]}


@pytest.mark.parametrize(
    "clearing",
    [
        "shutil.rmtree(RUN); os.makedirs(RUN)",
        "shutil.rmtree(RUN.parent, ignore_errors=True)",
        "shutil.move(RUN, f'{RUN}.old'); RUN.mkdir()",
        "[each.unlink() for each in RUN.rglob('*.*')]",
        "[each.rename(RUN.parent / each.name) for each in RUN.iterdir()]",
    ],
)
@pytest.mark.last_case_in_ci
def test_set_up_of_rank_0_leaves_the_live_run_alone(project, clearing):
    folder = project.folder / "run"
    top = f"import pathlib, shutil\nRUN = pathlib.Path({str(folder)!r})"
    body = f"""
        if os.getenv("RANK") == "0":
            {clearing}
            (RUN / "tokens.new").write_text("")
            os.replace(RUN / "tokens.new", RUN / "tokens")
            (RUN / "own.lock").touch()
            (RUN / "own.lock").unlink()
    """
    packed = project.pack(project.load(body, top=top))
    (saved := folder / "replica_0" / "step-4" / "weights.bin").parent.mkdir(parents=True)
    saved.touch()
    project.unpack(packed)
    assert saved.exists()
    assert sorted(each.name for each in folder.iterdir()) == ["replica_0", "tokens"]
