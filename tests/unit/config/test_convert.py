"""A converted file says the same, keeps comments and order, and is never written over somebody's work."""

import json
import re

import pytest
import tomli

from monarch_titan.cli.main import main
from monarch_titan.config.convert import convert
from monarch_titan.config.loader import load
from monarch_titan.errors import ConfigError
from tests.support import RELEASED_RUNS
from tests.support.legacy import OLD_FLUX, legacy_file
from tests.support.runs.released import unpack
from tests.support.titan import MINOR, by_release, option

MODEL = '[model]\nname = "llama3"\nflavor = "debugmodel"\n'


def comparable(config):
    return re.sub(r" at 0x[0-9a-f]+", "", json.dumps(config.to_dict(), sort_keys=True, default=repr))


@pytest.mark.parametrize("archive", ["released_run", "released_run_2"])
@pytest.mark.since(4, "a file of 0.3 needs no conversion on 0.3")
def test_file_of_a_released_run_says_the_same(tmp_path, archive):
    stored = next(unpack(RELEASED_RUNS[3] / f"{archive}.tar.xz", tmp_path).rglob("config.toml"))
    stored.with_stem("new").write_text(convert(stored))
    assert comparable(load(stored.with_stem("new"))) == comparable(load(stored))


@pytest.fixture
def write(tmp_path):
    def write(text, name="old.toml"):
        path = tmp_path / name
        path.write_text(text)
        return path

    return write


@pytest.mark.slow
@pytest.mark.parametrize("name", ["torchtitan_0_1", "torchtitan_0_2", pytest.param("flux", marks=OLD_FLUX)])
def test_converted_file_gives_the_same_configuration(tmp_path, name):
    old, new = legacy_file(name, tmp_path), tmp_path / "new.toml"
    new.write_text(convert(old))
    assert comparable(load(new)) == comparable(load(old))
    assert "torchtitan" in tomli.loads(new.read_text())


def test_keys_with_dots_stay_whole_with_their_references_and_comments(write, monkeypatch):
    monkeypatch.setenv("TOKEN", "secret")
    resources = '[monarch.kubernetes.resources]\n"amd.com/gpu" = 8\ncpu = 4\n'
    callback = '[monarch.callback_options."my.Callback"]\ntoken = "${oc.env:TOKEN}"  # ours\n'
    text = convert(write(MODEL + resources + callback))
    assert resources in text and callback in text


def test_comments_and_order_are_kept(write):
    old = write(
        "# for our cluster\n"
        "[training]\n"
        "steps = 1_000  # a day\n"
        "# more did not fit\n"
        "local_batch_size = 2\n\n"
        '[optimizer]\nlr = 3e-4 # tuned\n\n[model]\nname = "llama3"\nflavor = "8B"\n'
        "# the end\n"
    )
    lines = convert(old).splitlines()
    assert lines[0] == "# for our cluster"
    first = lines.index("[training]")
    assert lines[first : first + 4] == [
        "[training]",
        "steps = 1_000  # a day",
        "# more did not fit",
        by_release("local_batch_size = 2", "num_tokens_per_microbatch_per_dp_rank = 4096"),
    ]
    assert "lr = 3e-4  # tuned" in lines
    assert lines.index("[training]") < lines.index(
        by_release("[optimizer.param_groups.0.optimizer_kwargs]", "[optim.optimizer.optimizers.0]")
    )
    assert "# the end" in lines


def test_what_is_left_out_stays_as_a_comment_with_its_reason(write):
    text = convert(write(f"{MODEL}[validation]\nseq_len = 64\n"))
    assert "# validation.seq_len = 64: TorchTitan 0.3 validates with training.seq_len" in text.splitlines()


def test_legacy_defaults_are_written_down(write):
    training = tomli.loads(convert(write(MODEL)))["training"]
    assert training == {by_release("disable_cuda_graphs", "disable_cuda_graphs", "disable_accelerator_graphs"): True}


def test_bases_are_written_into_the_new_file(write):
    write("[training]\nsteps = 7\nseq_len = 64\n", "base.toml")
    text = convert(write(f'extends = "base.toml"\n{MODEL}[training]\nsteps = 8\n'))
    content = tomli.loads(text)
    assert "extends" not in content
    assert (content["training"]["steps"], option(content, "training.seq_len")) == (8, 64)


def test_variables_of_the_environment_stay_variables(write, monkeypatch):
    monkeypatch.setenv("MT_DATA", "/data")
    text = convert(write(MODEL + '[training]\ndataset_path = "${oc.env:MT_DATA}"\n'))
    assert 'dataset_path = "${oc.env:MT_DATA}"' in text


def test_todays_file_is_refused(write):
    with pytest.raises(ConfigError, match=rf"old\.toml: this file is in TorchTitan 0\.{MINOR}\.0's names already\."):
        convert(write(convert(write(MODEL))))


def test_command(write, tmp_path, capsys):
    old, new = write(MODEL), tmp_path / "new.toml"
    assert main(["convert", str(old)]) == 0
    printed = capsys.readouterr().out
    assert main(["convert", str(old), "-o", str(new)]) == 0
    assert new.read_text() == printed
    assert main(["convert", str(old), "-o", str(old)]) == 2
    assert old.read_text() == MODEL
    assert f"{old} must be a new file that can be written: File exists." in capsys.readouterr().err
