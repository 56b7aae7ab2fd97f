"""Rows with messages: their ids and labels against transformers, their packing, and the checks before a start."""

import dataclasses
import itertools
import json
import shutil

import pytest
import transformers

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.config.vocabulary import template_notes
from monarch_titan.data.chat.chats import answer_ends, label_chat
from monarch_titan.data.chat_rows import ChatRow
from monarch_titan.data.documents import IGNORED, ReadOptions, UnusableDocument, parse_json_line
from monarch_titan.data.inventory import take_inventory
from monarch_titan.data.reading.packing import padding_of
from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.selection.manifest import write_manifest
from monarch_titan.errors import ConfigError
from monarch_titan.resume.data import CHANGED_CHATS, list_data, local_sources
from monarch_titan.titan import installed
from monarch_titan.titan.hf.hugging_face import complete
from monarch_titan.titan.rules.common_rules import build_tokenizer
from monarch_titan.titan.text.assets import copy_assets_to_run
from monarch_titan.titan.text.local_text import MANIFEST
from monarch_titan.titan.text.tokenizer import TransformersTokenizer
from tests.support.chats import LAST_TURN, PLAIN, PROMPT, configured, listed, tokenizer, write_rows
from tests.support.published import save_model, turns
from tests.support.text_loaders import lists

MARKED = """{% for m in messages %}<turn>{{ m.role }}:{% if m.role == 'assistant' %}
    {% generation %}
{{ m.content }}<end> {% endgeneration -%}
  {% else %}{{ m.content }}<end> {% endif %}{% endfor %}"""
CHAT = turns("Caf\u00e9?", " Yes \U0001f600", "e", "Yes", system="Yes")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("model"), "llama_tied")


def write(path, chats):
    return write_rows(path, [{"messages": chat} for chat in chats])


def call(**arguments):
    return {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": "f", "arguments": arguments}}]}


def trained_text(built, messages, **fields):
    chat = parse_json_line(json.dumps({"messages": messages} | fields).encode(), "", ReadOptions())
    labels = label_chat(chat, built, 200).labels
    return built.tokenizer.decode(labels[labels != IGNORED].tolist(), skip_special_tokens=False)


@pytest.mark.parametrize("template", [PLAIN, MARKED, [{"name": "default", "template": PLAIN}]])
def test_ids_and_masks_are_those_of_transformers(model, template):
    options = {"chat_template": MARKED, "return_dict": True, "return_assistant_tokens_mask": True}
    expected = transformers.AutoTokenizer.from_pretrained(model).apply_chat_template(CHAT, **options)
    ids, mask = expected["input_ids"], expected["assistant_masks"]
    sequence = label_chat(ChatRow("", CHAT), tokenizer(model, template), 200)
    assert sequence.inputs.tolist() == ids[:-1]
    assert sequence.labels.tolist() == [each if counts else IGNORED for each, counts in zip(ids, mask, strict=True)][1:]


def test_padding_after_the_chats_of_a_sample_is_not_that_of_ended_data(model, tmp_path):
    dataset = LocalTextDataset(Corpus(write(tmp_path / "chats.jsonl", [turns("?", "a")])), tokenizer(model), seq_len=90)
    ((inputs, labels),) = dataset
    assert padding_of(inputs["positions"], labels).any()
    assert dataset.padding_in(dataset.filled((inputs, labels), 3)) == 2 * 90


def test_chats_are_packed_whole_and_continue_after_any_sample(model, tmp_path):
    chats = [turns(f"{n}?", "a" * (1 + 7 * n % 40)) for n in range(30)]
    path, built = write(tmp_path / "chats.jsonl", chats), tokenizer(model)
    samples = list(LocalTextDataset(Corpus(path), built, seq_len=90))
    kept = [each["input"][~padding_of(each["positions"], labels)].tolist() for each, labels in samples]
    assert [*itertools.chain(*kept)] == [i for each in chats for i in label_chat(ChatRow("", each), built, 90).inputs]
    assert len(samples) < 25 and {ids[0] for ids in kept} == {built.token_to_id("<turn>")}
    for count, _ in enumerate(dataset := LocalTextDataset(Corpus(path), built, seq_len=90), 1):
        (continued := LocalTextDataset(Corpus(path), built, seq_len=90)).load_state_dict(dataset.state_dict())
        assert lists(continued) == lists(samples[count:])


@pytest.mark.parametrize(
    ("bad", "why"),
    [
        (turns("Hi"), "has no answer"),
        (turns("Hi", None), 'has no string in "content" of its message 2'),
        (turns([{"type": "image"}], "Hi"), "has a part of the type 'image' in its message 1"),
        ([CHAT[1] | {"role": "narrator"}, CHAT[2]], "has the role 'narrator' in its message 1"),
        ([CHAT[1], CHAT[2] | {"weight": 0.5}], "has the weight 0.5"),
        ([CHAT[1], call(x=1)], "has tool_calls in its message 2 that the chat template leaves out"),
        ("Hi", "has no list of objects"),
    ],
)
def test_few_bad_chats_are_named_and_many_are_refused(model, tmp_path, bad, why):
    line = listed(model, write(tmp_path / "few.jsonl", [CHAT, bad, *48 * [CHAT]])).lines[-1]
    assert "1 of the first 50 rows are skipped" in line and f"line 2 {why}" in line
    with pytest.raises(ConfigError, match=f"got 1 among 49 checked rows: .* line 2 {why}"):
        listed(model, write(tmp_path / "many.jsonl", [CHAT, bad, *47 * [CHAT]]))


@pytest.mark.slow
def test_unfit_chats_after_the_first_rows_are_refused(model, tmp_path):
    (tmp_path / "chats").mkdir()
    write(tmp_path / "chats/a.jsonl", 1000 * [CHAT])
    write(tmp_path / "chats/b.jsonl", 100 * [[CHAT[1], call(x=1)]])
    with pytest.raises(ConfigError, match=r"among 1000 checked rows: .* that the chat template leaves out"):
        listed(model, tmp_path / "chats")


def test_chats_need_a_template(model, tmp_path):
    with pytest.raises(ConfigError, match="hf_assets_path must hold a tokenizer with a chat template"):
        listed(model, write(tmp_path / "chats.jsonl", [CHAT]), "hf_assets_path=byte_tokenizer")


def test_source_that_an_older_version_has_begun_keeps_skipping_chats(model, tmp_path):
    ((_, inventory),) = listed(model, path := write(tmp_path / "chats.jsonl", [CHAT])).inventories
    old = dataclasses.replace(new := inventory.manifest[0], chats=False)
    assert [type(next(Corpus(path, listed=each).documents())) for each in (old, new)] == [UnusableDocument, ChatRow]


@pytest.mark.parametrize("template", [PLAIN, MARKED + PROMPT])
def test_rows_as_other_tools_save_them(model, template):
    answer = {"role": "Assistant ", "content": [{"type": "text", "text": "Good"}], "tool_calls": []}
    chat = [CHAT[1], CHAT[2] | {"weight": 0}, CHAT[1], answer]
    for messages in (chat, json.dumps(chat)):
        assert trained_text(tokenizer(model, template), messages, text=None, tools="[]") == "Good<end> "


def test_texts_stay_texts_beside_a_stray_chat_and_other_messages(model, tmp_path):
    (tmp_path / "a.json").write_text('{"messages": {"hello": "Hallo"}}', encoding="utf-8")
    (tmp_path / "b.jsonl").write_text('{"text": "a"}\n' * 999 + json.dumps({"messages": CHAT}), encoding="utf-8")
    (line,) = listed(model, tmp_path, "hf_assets_path=byte_tokenizer").lines
    assert "reads 1 .jsonl file" in line and "a.json (JSON without rows)" in line


def test_mistyped_field_is_not_replaced_by_the_messages(model, tmp_path):
    with pytest.raises(ConfigError, match='field "chosne"'):
        listed(model, write(tmp_path / "chats.jsonl", [CHAT]), "dataloader.text_field=chosne")


def test_chat_of_several_sequences_resumes_after_any_of_them(model, tmp_path):
    path = write(tmp_path / "chats.jsonl", [turns("1", f"a{n}", "2", f"b{n}", "3", f"c{n}") for n in range(4)])
    built = tokenizer(model, LAST_TURN)

    def dataset():
        return LocalTextDataset(Corpus(path), built, seq_len=70)

    samples = list(dataset())
    trained = "".join(built.decode(labels[labels != IGNORED].tolist()) for _, labels in samples)
    assert trained == "".join(f"()c{n}()b{n}()a{n}" for n in range(4))
    for count, _ in enumerate(first := dataset(), 1):
        resumed = dataset()
        resumed.load_state_dict(first.state_dict())
        assert lists(resumed) == lists(samples[count:])


def test_run_of_the_last_release_resumes_and_says_once_what_has_changed(model, tmp_path):
    """Its template leaves out the reasoning of every row, for which a new run is refused."""
    path = write(tmp_path / "chats.jsonl", [[CHAT[1], CHAT[2] | {"thinking": "Hm"}]])
    config = configured(model, path, f"dump_folder={tmp_path}")
    with pytest.raises(ConfigError, match="has reasoning in its message 2 that the chat template leaves out"):
        list_data(config)
    (source,) = take_inventory(local_sources(config)[0][1]).manifest
    manifest = write_manifest(tmp_path, [dataclasses.replace(source, skips_incomplete=False)])
    point = ResumePoint(step=8, options={MANIFEST: manifest.name})
    lines = list_data(config, point).lines
    assert CHANGED_CHATS in lines and "0 of the first 1 rows are skipped" in lines[-1]
    assert "rows are trained without reasoning that the chat template leaves out: in 1 of" in "".join(lines)
    assert CHANGED_CHATS not in list_data(config, dataclasses.replace(point, start="later")).lines


def test_rows_with_tools_get_the_template_for_tools(model, tmp_path):
    reference = transformers.AutoTokenizer.from_pretrained(model)
    reference.chat_template = {"default": PLAIN, "tool_use": "{{ tools | tojson }}" + PLAIN}
    reference.save_pretrained(tmp_path)
    built = TransformersTokenizer(tokenizer_path=str(tmp_path))
    for tools in ([{"name": "f"}], None):
        ids = reference.apply_chat_template(CHAT, tools=tools)["input_ids"]
        assert label_chat(ChatRow("", CHAT, tools), built, 200).inputs.tolist() == ids[:-1]


def test_template_file_reaches_the_export_which_stops_where_answers_end(model, tmp_path):
    base = shutil.copytree(model, tmp_path / "base")
    (base / "generation_config.json").write_text('{"eos_token_id": 256}', encoding="utf-8")
    template = PLAIN.replace("<turn>", "#").replace("<end> ", "<turn>\n")
    file = tmp_path / "own.jinja"
    file.write_text(template, encoding="utf-8-sig", newline="\r\n")
    config = configured(base, "unused", f"torchtitan.chat_template={file}")
    copy_assets_to_run(config, RunFolder(tmp_path))
    file.unlink()
    (export := tmp_path / "export").mkdir()
    built = build_tokenizer(config)
    complete(export, installed.titan_options(config).model, built, config.torchtitan.start.tokenizer_copy)
    assert transformers.AutoTokenizer.from_pretrained(export).chat_template == template
    assert transformers.GenerationConfig.from_pretrained(export).eos_token_id == [256, built.token_to_id("<turn>")]


@pytest.mark.parametrize(
    ("ending", "ids"),
    [("{% endfor %}{{ '<turn>' if m.tool_calls else '<end>' }}", [256, 257]), ("<turn>{% endfor %}", [])],
    ids=["after all calls", "after each call"],
)
def test_token_that_ends_calls_stops_the_model_unless_more_calls_may_follow(model, ending, ids):
    calls = "{% for m in messages %}{{ m.content }}{% for c in m.tool_calls %}{{ c.function.name }}"
    assert answer_ends(tokenizer(model, calls + ending + "{% endfor %}")) == ids


@pytest.mark.parametrize(
    ("content", "rule"),
    [
        (None, "be a text file that can be read"),
        ("", "be a Jinja file that renders messages"),
        ('{"chat_template": "{{ messages }}"}', "be a Jinja file that renders messages"),
        ("\n{% for m in messages %}", "be a Jinja template, got one with an error in line 2"),
    ],
)
def test_wrong_template_file_is_refused(model, tmp_path, content, rule):
    file = tmp_path / "own.jinja"
    if content is not None:
        file.write_text(content, encoding="utf-8")
    with pytest.raises(ConfigError, match=f"^torchtitan.chat_template must {rule}"):
        listed(model, write(tmp_path / "chats.jsonl", [CHAT]), f"torchtitan.chat_template={file}")


def test_unwanted_rows_may_be_the_majority(model, tmp_path):
    path = write_rows(tmp_path / "chats.jsonl", [{"messages": CHAT, "label": each} for each in (False, False, True)])
    assert "2 of the first 3 rows are skipped" in listed(model, path).lines[-1]


def test_template_that_has_changed_since_the_checkpoint_gets_a_note(model, tmp_path):
    shutil.copytree(model, tmp_path / "assets" / "tokenizer")
    point = ResumePoint(step=4, step_dirs={0: tmp_path})
    assert template_notes(configured(model, "unused"), point) == []
    (tmp_path / "own.jinja").write_text(PLAIN, encoding="utf-8")
    (note,) = template_notes(configured(model, "unused", f"torchtitan.chat_template={tmp_path / 'own.jinja'}"), point)
    assert "has changed since step 4" in note
