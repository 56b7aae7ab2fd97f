"""What a start says about data that can be read, but probably not as its user means it."""

import numpy
import pytest

from monarch_titan.config.data import list_data
from monarch_titan.config.loader import load
from tests.support.published import save_model

END, TURN = 256, 257


def lines(path, *options):
    return "\n".join(list_data(load("llama3_debug", f"dataloader.dataset_path={path}", *options)).lines)


@pytest.mark.parametrize(("ends", "named"), [([TURN], True), ([END], False), ([TURN, END], False), ([], False)])
def test_token_file_with_another_separator_is_named(tmp_path, ends, named):
    numpy.save(tmp_path / "ids.npy", numpy.array([*range(20), *ends] * 50, dtype="uint16"))
    said = lines(tmp_path / "ids.npy", f"hf_assets_path={save_model(tmp_path / 'model', 'llama_tied')}")
    assert ("lack the eos_token (<end>), and have <turn> 50 times" in said) == ("eos_token" in said) == named


def test_line_of_a_source_shows_its_folders_and_a_file_that_is_there_twice(tmp_path):
    for name, text in {"output/a.txt": "kept", "output/a (1).txt": "kept", "removed/b.txt": "spam"}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    assert "in the folders output, removed, where output/a (1).txt looks like a duplicate of output/a.txt" in lines(
        tmp_path
    )


def test_run_of_the_first_version_keeps_its_validation_files(tmp_path):
    for name in ("val.jsonl", "test.jsonl", "README.md"):
        (tmp_path / name).write_text(f'{{"text": "{name}"}}', encoding="utf-8")
    options = "validator.enable=true", f"validator.dataloader.dataset_path={tmp_path}"
    assert "reads 2 .jsonl files, 1 .md file" in lines("null", *options, "monarch.filter_validation_files=false")
    with pytest.raises(ValueError, match="must hold one split"):
        lines("null", *options)
