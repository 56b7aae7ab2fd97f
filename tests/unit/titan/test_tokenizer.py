"""A run's ids are those of ``transformers`` for the same folder, or the folder is refused."""

import gzip
import itertools
import json
import random
import re
import zlib

import pytest
import transformers
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers

from monarch_titan.config.loader import load
from monarch_titan.config.option_warnings import notes
from monarch_titan.data.reading import long_documents
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed
from monarch_titan.titan.hf.hugging_face import complete
from monarch_titan.titan.rules.common_rules import check_ids
from monarch_titan.titan.text.tokenizer import tokenizer_config

TEXTS = ["a", " Two  words\n", "# include <s> it</s>", "caf\u00e9 \u4f60\u597d 12345 " * 30, "<s>"]
SPECIAL = ["<s>", "</s>", "<unk>", "<pad>", "<cls>"]


def library(kind="bytes", template=None):
    tokenizer = Tokenizer(models.BPE(unk_token=None if kind == "bytes" else "<unk>"))
    if kind == "bytes":
        tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(False), decoders.ByteLevel()
    else:  # as sentencepiece's, which sees a text as one word
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("\u2581"), normalizers.Replace(" ", "\u2581")])
    options = {
        "special_tokens": SPECIAL,
        "initial_alphabet": pre_tokenizers.ByteLevel.alphabet(),
        "max_token_length": 6,
    }
    tokenizer.train_from_iterator(TEXTS * 3, trainers.BpeTrainer(vocab_size=300, show_progress=False, **options))
    if template:
        special = [(token, tokenizer.token_to_id(token)) for token in SPECIAL]
        tokenizer.post_processor = processors.TemplateProcessing(single=template, special_tokens=special)
    return tokenizer


def saved(folder, kind="bytes", template=None, call=None, **settings):
    names = {"bos_token": "<s>", "eos_token": "</s>", "pad_token": "<pad>"}
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=library(kind, template), **names)
    if call:
        tokenizer("a", **call)
    tokenizer.save_pretrained(folder)
    file = folder / "tokenizer_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))
    return folder


def configured(folder, *options):
    return load("llama3_debug", f"hf_assets_path={folder}", f"dump_folder={folder}/run", *options)


def built(folder, *options):
    check_ids(config := configured(folder, *options))
    return tokenizer_config(config).build(tokenizer_path=str(folder))


FOLDERS = {
    "a BOS that is never added": {},
    "BOS": {"template": "<s> $A"},
    "BOS and EOS": {"template": "<s> $A </s>"},
    "two tokens that the settings do not name": {"template": "<cls> <pad> $A"},
    "truncation": {"template": "<s> $A", "call": {"truncation": True, "max_length": 4}},
    "padding": {"call": {"padding": "max_length", "max_length": 64}},
    "add_bos_token": {"add_bos_token": True},
    "add_bos_token against the file": {"template": "<s> $A", "add_bos_token": False},
    "split_special_tokens": {"split_special_tokens": True},
    "sentencepiece": {"kind": "pieces", "template": "<s> $A"},
    "a class with the same rules": {"tokenizer_class": "GPT2Tokenizer", "unk_token": "<unk>"},
}


@pytest.mark.parametrize("name", FOLDERS)
def test_document_has_the_ids_of_transformers_and_one_eos(tmp_path, name):
    ours, theirs = built(saved(tmp_path, **FOLDERS[name])), transformers.AutoTokenizer.from_pretrained(tmp_path)
    for text in TEXTS:
        ids = theirs(text)["input_ids"]
        assert ours.encode(text) == ids
        assert ours.encode(text, add_bos=True, add_eos=True) == ids + [theirs.eos_token_id] * (name != "BOS and EOS")


@pytest.mark.parametrize("template", [None, "<s> $A"])
@pytest.mark.parametrize("begin", ["{{ bos_token }}", "<s>", "", "{{ pad_token }}"])
def test_chat_has_the_ids_of_transformers(tmp_path, template, begin):
    chat = [{"role": "user", "content": "Two words"}] * 2
    text = "{% for each in messages %}" + begin + "{{ each.content }}{{ eos_token }}{% endfor %}"
    ours = built(saved(tmp_path, template=template, chat_template=text))
    expected = transformers.AutoTokenizer.from_pretrained(tmp_path).apply_chat_template(chat)["input_ids"]
    assert ours.encode(ours.apply_chat_template(chat).rstrip("\n"), add_bos=True, add_eos=False) == expected


def test_eos_token_of_the_older_file_ends_documents(tmp_path):
    (saved(tmp_path) / "special_tokens_map.json").write_text('{"eos_token": "<cls>"}')
    assert (
        built(tmp_path).encode("a", add_eos=True)[-1]
        == transformers.AutoTokenizer.from_pretrained(tmp_path).eos_token_id
        == 4
    )


def test_ignored_add_bos_token_gets_a_note(tmp_path):
    assert any("add_bos_token is ignored" in note for note in notes(configured(saved(tmp_path, add_bos_token=True))))


def test_folder_whose_ids_are_not_sure_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="transformers uses other rules of Qwen2Tokenizer: if the file is right"):
        built(saved(tmp_path, tokenizer_class="Qwen2Tokenizer"))
    with pytest.raises(ConfigError, match=r"must have all its tokens in tokenizer\.json, got .* without <tool>"):
        built(saved(tmp_path, extra_special_tokens=["<tool>"]))
    library().model.save(str(tmp_path))
    (tmp_path / "tokenizer.json").unlink()
    with pytest.raises(ConfigError, match=r"^hf_assets_path must hold a tokenizer\.json, got .*save_pretrained"):
        built(tmp_path)
    assert built(tmp_path, "torchtitan.tokenization=torchtitan").encode("a")


@pytest.mark.parametrize("tokenization", ["transformers", "torchtitan"])
def test_export_begins_a_text_as_training_did(tmp_path, tokenization):
    config = configured(saved(tmp_path / "source"), f"torchtitan.tokenization={tokenization}")
    ours = tokenizer_config(config).build(tokenizer_path=config.hf_assets_path)
    complete(tmp_path, installed.titan_options(config).model, ours, config.hf_assets_path)
    ids = transformers.AutoTokenizer.from_pretrained(tmp_path)("Two words")["input_ids"]
    assert ids == ours.encode("Two words", add_bos=True, add_eos=False)
    assert (ids[0] == ours.bos_id) == (tokenization == "torchtitan")


def test_rule_for_digits_that_the_class_of_gpt_2_drops_holds_in_training_and_in_the_export(tmp_path):
    source = saved(tmp_path / "source", tokenizer_class="GPT2Tokenizer", unk_token="<unk>")
    file = Tokenizer.from_file(str(source / "tokenizer.json"))
    file.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.Digits(individual_digits=True), file.pre_tokenizer])
    file.save(str(source / "tokenizer.json"))
    ours = tokenizer_config(config := configured(source)).build(tokenizer_path=str(source))
    complete(tmp_path, installed.titan_options(config).model, ours, str(source))
    text = "a  12345"
    assert transformers.AutoTokenizer.from_pretrained(source)(text)["input_ids"] != ours.encode(text)
    assert (
        transformers.AutoTokenizer.from_pretrained(tmp_path)(text)["input_ids"]
        == ours.encode(text)
        == file.encode(text).ids
    )


@pytest.mark.parametrize("name", ["a BOS that is never added", "BOS and EOS", "sentencepiece"])
@pytest.mark.parametrize("words", [[*TEXTS[:3], "\n\n", "123"], ["\u4f60", "\u597d"]], ids=["words", "no spaces"])
def test_long_document_is_tokenized_in_pieces_with_the_ids_of_the_whole(tmp_path, monkeypatch, name, words):
    monkeypatch.setattr(long_documents, "PIECE", 3000)
    tokenizer, lengths = built(saved(tmp_path, **FOLDERS[name])), []
    text = "".join(random.Random(0).choices(words, k=20_000))

    def encode(part):
        lengths.append(len(part))
        return tokenizer.encode(part, add_eos=True)

    assert long_documents.tokenize(encode, text).tolist() == tokenizer.encode(text, add_eos=True)
    assert max(lengths) < 8000
    monkeypatch.setattr(long_documents, "CHUNK", 2000)
    chunks = long_documents.chunks_of(text)
    first, *others = (long_documents.tokenize_chunk(encode, chunks.read(n)).tolist() for n in range(chunks.chunks))
    assert len(others) > 5 and first + [each for ids in others for each in ids[1:]] == encode(text)
    assert all(before[-1] == ids[0] for before, ids in zip([first, *others], others, strict=False))


def in_groups(text):
    """Three digits, or sixteen signs, are one token from the start of their run."""
    return [1, *(zlib.crc32(each.encode()) for each in re.findall(r"\d{1,3}|={1,16}|.", text, re.DOTALL)), 2]


@pytest.mark.parametrize("name", ["a row", "a.txt", "a.txt.gz"])
@pytest.mark.parametrize("run", ["0123456789", "=" * 10])
def test_cut_within_a_long_run_keeps_its_groups(tmp_path, name, run):
    chance = random.Random(0)
    text = "".join(f"word{' ' * (run[0] == '0')}{run * chance.randrange(700)}{run[0]} and " for _ in range(100))
    chunks = long_documents.chunks_of(text)
    if name != "a row":
        (tmp_path / name).write_bytes(gzip.compress(text.encode()) if name.endswith(".gz") else text.encode())
        corpus = Corpus(str(tmp_path))
        chunks = corpus.open_as_one_document(corpus.files[0])
    parts = [long_documents.tokenize_chunk(in_groups, chunks.read(n)).tolist() for n in range(chunks.count(0, 100))]
    assert len(parts) > 5 and parts[0] + [each for ids in parts[1:] for each in ids[1:]] == in_groups(text)
    assert all(before[-1] == ids[0] for before, ids in itertools.pairwise(parts))
