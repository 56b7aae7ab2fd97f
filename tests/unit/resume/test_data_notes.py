"""What a start says about data that can be read, but probably not as its user means it."""

import json

import numpy
import pyarrow.feather
import pyarrow.parquet
import pytest

from monarch_titan.config.loader import load
from monarch_titan.resume.data import list_data
from tests.support.chats import PLAIN, listed, write_rows
from tests.support.published import edit_config, save_model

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


def test_validation_files_of_several_splits_are_refused(tmp_path):
    for name in ("val.jsonl", "test.jsonl", "README.md"):
        (tmp_path / name).write_text(f'{{"text": "{name}"}}', encoding="utf-8")
    options = "validator.enable=true", f"validator.dataloader.dataset_path={tmp_path}"
    with pytest.raises(ValueError, match=r"test\.jsonl \(another split\): set it to .*val\.jsonl"):
        lines("null", *options)


@pytest.mark.parametrize("suffix", ["jsonl", "json", "parquet", "arrow"])
def test_answer_without_its_prompt_gets_a_warning(tmp_path, suffix):
    rows = [{"prompt": "Where?", "chosen": "Here.", "rejected": "No."}] * 20
    write_rows(tmp_path / "rows.jsonl", rows)
    (tmp_path / "rows.json").write_text(json.dumps(rows, indent=1))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "rows.parquet")
    pyarrow.feather.write_feather(pyarrow.Table.from_pylist(rows), tmp_path / "rows.arrow")
    config = load("llama3_debug", f"dataloader.dataset_path={tmp_path}/rows.{suffix}", "dataloader.text_field=chosen")
    (warning,) = list_data(config).warnings
    assert '"chosen" is read as plain text, without "prompt", "rejected"; if it answers' in warning


@pytest.mark.parametrize(("key", "warns"), [("url", False), ("prompt", True), ("question", True)])
def test_question_beside_a_text_is_named(tmp_path, key, warns):
    path = write_rows(tmp_path / "rows.jsonl", [{"text": "Some words.", key: "here", "title": ""}])
    data = list_data(load("llama3_debug", f"dataloader.dataset_path={path}"))
    assert (f'without "{key}";' in [*data.lines, *data.warnings][-1]) == bool(data.warnings) == warns


@pytest.mark.parametrize(("rank", "stops", "warns"), [(4, TURN, True), (4, [TURN, END], False), (0, TURN, False)])
def test_lora_on_a_model_that_has_never_ended_an_answer_gets_a_warning(tmp_path, rank, stops, warns):
    model = save_model(tmp_path / "model", "llama_tied")
    edit_config(model, eos_token_id=TURN)
    (model / "generation_config.json").write_text(json.dumps({"eos_token_id": stops}))
    (model / "chat_template.jinja").write_text(PLAIN)
    path = write_rows(tmp_path / "rows.jsonl", [{"prompt": "Where?", "completion": "Here."}])
    warnings = listed(model, path, f"torchtitan.lora.rank={rank}").warnings
    assert ["end its answers with <end>" in each for each in warnings] == ([True] if warns else [])
