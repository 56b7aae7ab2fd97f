"""An unknown option gives one line with its file, its line and the nearest name, on either version of TorchTitan."""

import pytest

from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
from monarch_titan.errors import ConfigError

pytestmark = pytest.mark.slow

NEW = '[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n'
OLD = '[model]\nname = "llama3"\nflavor = "debugmodel"\n'


@pytest.fixture
def write(tmp_path):
    def write(text):
        (tmp_path / "run.toml").write_text(text)
        return tmp_path / "run.toml"

    return write


@pytest.mark.parametrize(
    ("text", "line", "wrong", "right"),
    [
        (NEW + "[training]\nstepz = 5\n", 5, "training.stepz", "training.steps"),
        (OLD + "[training]\nstepz = 5\n", 5, "training.stepz", "training.steps"),
        (NEW + "[training]\nseq_ln = 5\n", 5, "training.seq_ln", "training.seq_len"),
        (NEW + "[trainin]\nsteps = 5\n", 4, "trainin", "training"),
        (NEW + "[checkpoint]\nenabled = true\n", 5, "checkpoint.enabled", "checkpoint.enable"),
        (NEW + "[lr_scheduler]\nwarmup_step = 1\n", 5, "lr_scheduler.warmup_step", "lr_scheduler.warmup_steps"),
        (NEW + "[validator]\nfrq = 1\n", 5, "validator.frq", "validator.freq"),
    ],
)
@pytest.mark.parametrize("command", ["train", "plan"])
def test_a_typo_gives_one_line_and_exit_code_2(write, capsys, command, text, line, wrong, right):
    file = write(text)
    assert main([command, str(file)]) == 2
    expected = f"monarch-titan: error: {file}:{line}: unknown option {wrong}; did you mean {right}?\n"
    assert capsys.readouterr().err == expected


def test_key_without_its_table_gets_its_line(write, capsys):
    assert main(["train", str(file := write("steps = 5\n" + NEW))]) == 2
    advice = "did you mean training.steps? Write training.steps = 5 above the first table."
    assert capsys.readouterr().err == f"monarch-titan: error: {file}:1: unknown option steps; {advice}\n"


@pytest.mark.until(3, "later releases have a class for each optimizer")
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
def test_a_mistake_in_a_class_or_a_type_has_its_file_and_line(write, text):
    with pytest.raises(ConfigError, match=r"run\.toml:\d: "):
        load(write(NEW + text))
