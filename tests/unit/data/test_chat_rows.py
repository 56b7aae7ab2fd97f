"""The shapes of rows, and the files that hold them."""

import gzip
import json

import pyarrow.json
import pyarrow.parquet
import pytest

from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.formats import json_array
from monarch_titan.data.inventory import take_inventory
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.sources import configured
from monarch_titan.errors import ConfigError
from tests.support.chats import write_rows
from tests.support.data_files import check_files
from tests.support.published import turns
from tests.support.text_files import resumes_everywhere

QUESTION, ANSWER = turns("Q", "A")
MEASURED = ANSWER | {"loss": 0.37, "thinking": False}
FUNCTION = {"name": "f", "arguments": {"x": 1}}
CALL = {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": FUNCTION}]}
BOTH_KEYS = CALL | {"function_call": FUNCTION}
SPEECHES = {"human": "Q", "function_call": json.dumps(FUNCTION), "observation": "O", "gpt": "A"}
PARTS = [{"type": "reasoning", "value": "R"}, {"type": "tool_call", "value": json.dumps(FUNCTION)}]

ROWS = {
    "messages": ({"system": "S", "messages": turns("Q", "A"), "label": True}, turns("Q", "A", system="S")),
    "same system twice": ({"system": "S", "messages": turns("Q", "A", system="S")}, turns("Q", "A", system="S")),
    "two systems": ({"system": "T", "messages": turns("Q", "A", system="S")}, turns("Q", "A", system="T\n\nS")),
    "older call": ({"messages": [QUESTION, {"role": "assistant", "function_call": FUNCTION}]}, [QUESTION, CALL]),
    "call under both keys": ({"messages": [QUESTION, BOTH_KEYS]}, [QUESTION, BOTH_KEYS]),
    "call as JSON text": (
        {"prompt": "Q", "completion": json.dumps([{"role": "assistant", "tool_calls": CALL["tool_calls"]}])},
        [QUESTION, CALL],
    ),
    "metadata": ({"messages": [QUESTION, MEASURED]}, [QUESTION, MEASURED]),
    "output as messages": ({"instruction": "Q", "output": [ANSWER]}, turns("Q", "A")),
    "JSON text": ({"messages": json.dumps(turns("Q", "A"))}, turns("Q", "A")),
    "parts": (
        {"messages": turns([{"type": "text", "value": "Q"}], PARTS)},
        [QUESTION, CALL | {"reasoning_content": "R"}],
    ),
    "weights": (
        {"messages": [QUESTION, ANSWER | {"train": False}, ANSWER | {"loss_weight": 0.0}, ANSWER | {"weight": 1}]},
        [QUESTION, ANSWER | {"weight": 0}, ANSWER | {"weight": 0}, ANSWER],
    ),
    "mask of floats": ({"messages": [ANSWER | {"loss": 0.0}, ANSWER]}, [ANSWER | {"weight": 0}, ANSWER]),
    "ShareGPT": (
        {"conversations": [{"from": speaker, "value": text} for speaker, text in SPEECHES.items()]},
        [QUESTION, CALL, {"role": "tool", "content": "O"}, ANSWER],
    ),
    "Alpaca": ({"instruction": "Q", "input": "", "output": "A"}, turns("Q", "A")),
    "Alpaca with all": (
        {"instruction": "Q", "input": "I", "output": "A", "system": "S", "history": [["1", "2"]]},
        turns("1", "2", "Q\n\nI", "A", system="S"),
    ),
    "completion": ({"prompt": "Q", "completion": "A"}, turns("Q", "A")),
    "completion as messages": (
        {"prompt": turns("1", "2", "Q"), "completion": [ANSWER]},
        [*(each | {"weight": 0} for each in turns("1", "2", "Q")), ANSWER],
    ),
}


def read(path, **options):
    return list(Corpus(str(path), **options).documents())


def saved(folder, rows):
    """Yield files of each format with these rows."""
    yield write_rows(folder / "rows.jsonl", rows)
    (folder / "rows.json").write_text(json.dumps(rows, indent=1), encoding="utf-8-sig")
    yield folder / "rows.json"
    pyarrow.parquet.write_table(pyarrow.Table.from_struct_array(pyarrow.array(rows)), folder / "rows.parquet")
    yield folder / "rows.parquet"


@pytest.mark.parametrize("field", ["text", "messages"])
@pytest.mark.parametrize("shape", ROWS)
def test_each_shape_gives_its_messages_from_each_format(tmp_path, shape, field):
    row, messages = ROWS[shape]
    for path in saved(tmp_path, [row | {"id": 1}]):
        (chat,) = read(path, field=field)
        assert (chat.messages, chat.unused) == (messages, ("id",)), path


def test_file_may_mix_shapes(tmp_path):
    rows, messages = zip(*(ROWS[each] for each in ("messages", "ShareGPT", "Alpaca", "completion")), strict=True)
    for path in saved(tmp_path, rows):
        assert tuple(chat.messages for chat in read(path)) == messages


@pytest.mark.parametrize("field", ["completion", "chosen"])
def test_named_field_of_answers_gets_its_prompt(tmp_path, field):
    for path in saved(tmp_path, [{"prompt": "Q", field: [ANSWER]}]):
        assert read(path, field=field)[0].messages == turns("Q", "A")


def test_unwanted_answer_is_skipped_without_counting_as_broken(tmp_path):
    for path in saved(tmp_path, [{"prompt": "Q", "completion": "A", "label": False}]):
        (row,) = read(path)
        assert '"label": false' in row.why and not row.broken


def test_rows_with_a_text_and_a_chat_need_the_field(tmp_path):
    for path in saved(tmp_path, [{"instruction": "Q", "output": "A", "text": "Q A"}]):
        with pytest.raises(ConfigError, match='text_field must be set if rows have both "text" and "output"'):
            check_files(path)
        assert check_files(path, text_field="text").warnings == []
        assert take_inventory(configured(str(path), [], ReadOptions(field="messages"))).chats


def test_json_type_of_arrow_is_decoded_at_any_depth(tmp_path):
    def as_json(values):
        return pyarrow.array(map(json.dumps, values)).cast(pyarrow.json_())

    schema = {"town": {"default": None}}
    tools = pyarrow.StructArray.from_arrays([pyarrow.array(["f"]), as_json([schema])], ["name", "parameters"])
    lists = {"messages": as_json(turns("Q", "A")), "tools": tools}
    table = pyarrow.table({name: pyarrow.ListArray.from_arrays([0, len(each)], each) for name, each in lists.items()})
    pyarrow.parquet.write_table(table, tmp_path / "rows.parquet")
    (chat,) = read(tmp_path / "rows.parquet", field="messages")
    assert (chat.messages, chat.tools) == (turns("Q", "A"), [{"name": "f", "parameters": schema}])


@pytest.mark.parametrize("name", ["rows.json", "rows.json.gz"])
def test_json_array_is_read_in_blocks_and_resumes_at_any_row(tmp_path, monkeypatch, name):
    monkeypatch.setattr(json_array, "JSON_BLOCK", 64)
    texts = ['\u00e9"}],' * count for count in (1, 2, 40, 1, 1, 3)]
    content = json.dumps([{"text": text} for text in texts], indent=1, ensure_ascii=False).encode()
    path = tmp_path / name
    path.write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
    (source,) = take_inventory(configured(str(path), [], ReadOptions())).manifest
    assert resumes_everywhere(path, listed=source) == texts


def test_truncated_json_array_is_named(tmp_path):
    (tmp_path / "rows.json").write_text('[{"text": "a"}, {"te', encoding="utf-8")
    text, rest = read(tmp_path / "rows.json")
    assert text == "a" and "is not JSON after its row 1" in rest.why


def test_text_stays_text_whatever_it_resembles(tmp_path):
    users = '[{"name": "Bob", "role": "admin"}]'
    chat = json.dumps(turns("Q", "A"))
    path = tmp_path / "rows.parquet"
    pyarrow.parquet.write_table(pyarrow.table({"content": [users, chat], "label": [b"\xff", b"\xff"]}), path)
    assert read(path, field="content")[0] == users
    assert read(path, field="content", skips_incomplete=False) == [users, chat]


def test_settings_and_ids_are_no_chats(tmp_path):
    write_rows(tmp_path / "args.json", [{"instruction": "x", "output": "folder"}])
    write_rows(tmp_path / "rows.jsonl", [{"conversation": "id-7", "prompt": "Q", "completion": "A"}])
    assert [chat.messages for chat in read(tmp_path)] == [turns("Q", "A")]


def test_date_that_pyarrow_has_converted_is_text_again(tmp_path):
    messages = [QUESTION, CALL | {"tool_calls": [{"name": "f", "arguments": {"day": "2024-01-02"}}]}]
    table = pyarrow.json.read_json(write_rows(tmp_path / "rows.jsonl", [{"messages": messages}]))
    pyarrow.parquet.write_table(table, tmp_path / "rows.parquet")
    assert read(tmp_path / "rows.parquet")[0].messages == messages


def test_answer_with_an_unwanted_part_is_skipped(tmp_path):
    parts = [{"type": "text", "text": "Bad", "train": False}, {"type": "text", "text": "Good"}]
    (row,) = read(write_rows(tmp_path / "rows.jsonl", [{"messages": turns("Q", parts)}]))
    assert "has a weight for a part of its message 2" in row.why


@pytest.mark.parametrize("text", ["42", "[]", '[{"degrees": 20}]'])
def test_content_of_the_json_type_may_be_a_text_that_looks_like_json(tmp_path, text):
    contents = pyarrow.array(['[{"type": "text", "text": "Q"}]', text]).cast(pyarrow.json_())
    messages = pyarrow.StructArray.from_arrays([pyarrow.array(["user", "assistant"]), contents], ["role", "content"])
    table = pyarrow.table({"messages": pyarrow.ListArray.from_arrays([0, 2], messages)})
    pyarrow.parquet.write_table(table, tmp_path / "rows.parquet")
    assert read(tmp_path / "rows.parquet")[0].messages == turns("Q", text)
