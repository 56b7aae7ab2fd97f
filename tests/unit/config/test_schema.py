"""Wrong keys are reported without importing TorchTitan, with the same messages as with it."""

import subprocess
import sys

import pytest

from monarch_titan.config import loader
from monarch_titan.config.loader import build, check_keys, find
from monarch_titan.errors import ConfigError
from monarch_titan.options.sections import Base
from monarch_titan.titan.v3 import options, schema
from tests.schema import configurations, described, on_any_gpu

NEW = '[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n'
OLD = '[model]\nname = "llama3"\nflavor = "debugmodel"\n'


@pytest.fixture
def write(tmp_path):
    def write(text, name="run.toml"):
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


def test_it_was_made_from_the_torchtitan_that_is_installed():
    assert options.source_digest() == schema.SOURCES, "python -m tests.schema writes it again"


@pytest.mark.slow
def test_it_has_the_names_and_types_of_every_configuration():
    compared = 0
    with on_any_gpu():
        for module, name, config in configurations():
            known = options.schema_config(Base(module=module, config=name))
            if known is not None:
                assert described(known) == described(config), f"{module} {name}: python -m tests.schema"
                compared += 1
    assert compared > 40


@pytest.mark.parametrize(
    "text",
    [
        "[training]\nstepz = 5\n",
        "[trainin]\nsteps = 5\n",
        "steps = 5\n",
        "dim = 5\n",
        "[optimizer]\nlr = 0.1\n",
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
def test_the_message_is_the_one_that_torchtitan_would_lead_to(write, text):
    head, table, rest = text.partition("[")
    given = find(write(f"{head}{NEW}{table}{rest}" if not head else head + NEW))
    with pytest.raises(ConfigError) as early:
        check_keys(given)
    with pytest.raises(ConfigError) as late:
        build(given)
    assert str(early.value) == str(late.value)


def test_another_torchtitan_is_asked_itself(write, monkeypatch):
    monkeypatch.setattr(options, "source_digest", lambda: "a fork")
    given = find(write(NEW + "[training]\nstepz = 5\n"))
    assert not check_keys(given)
    with pytest.raises(ConfigError, match=r"run\.toml:5: unknown option training\.stepz; did you mean training\.steps"):
        loader.load_given(given)
    options.native_paths.cache_clear()
    assert "training.steps" in options.native_paths()
    options.native_paths.cache_clear()


def test_a_users_own_functions_are_asked_themselves(write):
    assert not check_keys(find(write('[torchtitan]\nmodule = "mine"\nconfig = "any"\n[training]\nstepz = 5\n')))


def test_no_command_loads_torch_for_a_wrong_key(write):
    new, old = write(NEW + "[training]\nstepz = 5\n", "new.toml"), write(OLD + "[training]\nstepz = 5\n", "old.toml")
    code = f"""
import sys
import monarch_titan as mt
from monarch_titan.cli import main

for config in ({str(new)!r}, {str(old)!r}, "llama3_debug"):
    for verb in ("train", "validate", "plan"):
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
    assert done.stderr.count("did you mean training.steps?") == 9
