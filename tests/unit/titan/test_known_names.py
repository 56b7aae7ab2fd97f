"""Wrong keys are reported without importing TorchTitan, with the same messages as with it."""

import json
import os
import shutil
import subprocess
import sys
from importlib.util import find_spec

import pytest

from monarch_titan import titan
from monarch_titan.config import recipes
from monarch_titan.config.loader import build, check_keys, find, load
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError, UnknownOption
from monarch_titan.titan import known_names
from tests.known_names import content

LISTED = json.loads(known_names.file().read_text())
NEW = '[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n'
OLD = '[model]\nname = "llama3"\nflavor = "debugmodel"\n'


@pytest.fixture
def write(tmp_path):
    def write(text, name="run.toml"):
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


@pytest.fixture
def before_the_import(monkeypatch):
    """Use the list although this process has imported TorchTitan."""
    monkeypatch.setattr(known_names, "_is_current", lambda: True)


def test_the_list_was_made_from_the_torchtitan_that_is_installed():
    assert known_names.source_digest() == LISTED["sources"], "python -m tests.known_names writes it again"


@pytest.mark.slow
def test_the_list_is_not_stale():
    assert content(LISTED["bases"]) == LISTED, "python -m tests.known_names writes it again"
    assert len(LISTED["bases"]) > 30


@pytest.mark.slow
def test_a_legacy_file_has_the_same_new_names_with_and_without_the_list(before_the_import):
    assert known_names.native_paths() - {"optimizer", "compile"} == titan.native_paths() - {"optimizer", "compile"}


@pytest.mark.parametrize("table", LISTED["closed"])
def test_torchtitan_refuses_what_the_list_refuses(write, before_the_import, table):
    given = find(write(NEW), [f"{table}.xyzzy=1".lstrip(".")])
    for check in (check_keys, build):
        with pytest.raises(UnknownOption, match="xyzzy; there are: "):
            check(given)


def test_no_key_of_a_recipe_or_of_a_stored_configuration_is_refused(write, before_the_import):
    for recipe in recipes.available():
        check_keys(find(recipe.name))
    check_keys(find(write(to_toml(load("llama3_debug", "checkpoint.enable=true", "validator.enable=true")))))


@pytest.mark.parametrize(
    "text",
    [
        "[training]\nstepz = 5\n",
        "[training]\nseq_ln = 5\n",
        "[trainin]\nsteps = 5\n",
        "steps = 5\n",
        "[checkpoint]\nenabled = true\n",
        "[lr_scheduler]\nwarmup_step = 1\n",
        "[validator]\nfrq = 1\n",
        *(["dim = 5\n", "[optimizer]\nlr = 0.1\n", "[optim]\nmax_norm = 1\n"] if titan.version() == "v3" else []),
    ],
)
def test_the_message_is_the_one_that_torchtitan_would_lead_to(write, before_the_import, text):
    given = find(write(NEW + text if text.startswith("[") else text + NEW))
    with pytest.raises(ConfigError) as early:
        check_keys(given)
    with pytest.raises(ConfigError) as late:
        build(given)
    assert early.value.message == late.value.message
    # For an unknown table, 0.4 has only the line of its first key.
    assert early.value.where == late.value.where or (titan.version(), early.value.option) == ("v4", "trainin")


@pytest.mark.skipif(titan.version() != "v3", reason="these are options of 0.3")
@pytest.mark.parametrize(
    "text",
    [
        "[optimizer.param_groups.0]\npatern = 'a'\n",
        "[[optimizer.param_groups]]\npatern = 'a'\n",
        "[optimizer.param_groups.4]\npattern = 'a'\n",
        "[compile.components]\n2 = 'a'\n",
        "[dataloader]\ndataset = 'local_text'\nencodin = 'ascii'\n",
        "[dataloader]\nencoding = 'ascii'\n",
        "[validator.dataloader]\ndataset = 'local_text'\nencodin = 'ascii'\n",
        "[activation_checkpoint]\nmode = 'ful'\n",
        "[activation_checkpoint]\nmode = 'full'\nmemory_budget = 0.5\n",
        "[activation_checkpoint]\nmode = 'none'\ndebug = true\n",
        "[loss]\nnum_chunk = 5\n",
        "[profiler]\ntrace_post_processor = 'a'\n",
        "[model_spec]\nname = 'a'\n",
        "[torchtitan.converters.float8_linear]\nfilter_fqn = ['a']\n",
        "[training]\nsteps = 'a'\n",
        "[training]\ndtype = 'float8'\n",
    ],
)
def test_classes_and_types_are_left_to_torchtitan(write, before_the_import, text):
    given = find(write(NEW + text))
    check_keys(given)
    with pytest.raises(ConfigError, match=r"run\.toml:\d: "):
        build(given)


def test_a_users_own_functions_are_asked_themselves(write, before_the_import):
    check_keys(find(write('[torchtitan]\nmodule = "mine"\nconfig = "any"\n[training]\nstepz = 5\n')))


def test_an_imported_torchtitan_is_asked_itself(write):
    import torchtitan  # noqa: F401

    check_keys(find(write(NEW + "[training]\nstepz = 5\n")))


@pytest.mark.slow
def test_a_patched_torchtitan_keeps_its_own_options(write, tmp_path):
    fork = shutil.copytree(find_spec("torchtitan").submodule_search_locations[0], tmp_path / "fork" / "torchtitan")
    (file,) = [path for path in fork.glob("config/*.py") if "\nclass TrainingConfig" in path.read_text()]
    file.write_text(file.read_text().replace("\n    steps: int", "\n    stepz: int = 0\n    steps: int"))
    code = f"import monarch_titan as mt; assert mt.load({str(write(NEW))!r}, 'training.stepz=5').training.stepz == 5"
    environment = os.environ | {"PYTHONPATH": str(fork.parent)}
    subprocess.run([sys.executable, "-c", code], env=environment, timeout=200, check=True)


def test_train_and_plan_load_no_torch_for_a_wrong_key(write):
    new, old = write(NEW + "[training]\nstepz = 5\n", "new.toml"), write(OLD + "[training]\nstepz = 5\n", "old.toml")
    code = f"""
import sys
import monarch_titan as mt
from monarch_titan.cli import main

for config in ({str(new)!r}, {str(old)!r}, "llama3_debug"):
    for verb in ("train", "plan"):
        assert main([verb, config, "training.stepz=5"]) == 2
    try:
        mt.load(config, "training.stepz=5")
    except mt.ConfigError as error:
        assert "did you mean training.steps?" in str(error), error
    else:
        raise AssertionError(config)
assert not {{"torch", "torchtitan", "monarch"}} & set(sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("did you mean training.steps?") == 6


@pytest.mark.slow
def test_validate_finds_the_other_mistakes_beside_a_wrong_key(write):
    file = write(NEW + "[training]\nstepz = 5\nseq_len = 'x'\n[dataloader]\ndatset = 'c4'\n")
    command = [sys.executable, "-m", "monarch_titan", "validate", str(file)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200, check=False)
    assert (done.returncode, done.stderr.count("monarch-titan: error: ")) == (2, 3), done.stderr
