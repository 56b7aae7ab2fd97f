"""Tables with ``input_ids``, padded arrays, and texts that already have their special tokens."""

import itertools

import numpy
import pytest
import torch
import transformers
from datasets import Dataset

from monarch_titan.data.documents import EARLIER_RULES, SourceRules
from monarch_titan.data.reading.row_check import require_usable
from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.errors import ConfigError
from monarch_titan.titan.text.tokenizer import TransformersTokenizer
from tests.support.data_files import check_files, jsonl, write
from tests.support.published import save_model

NEW = SourceRules("files")
TEXTS = ["One.", "Two and two.", "Three!"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A tokenizer that begins each text with ``<turn>``, and pads with it."""
    folder = save_model(tmp_path_factory.mktemp("model"), "llama_tied")
    tokens = {"bos_token": "<turn>", "pad_token": "<turn>", "add_bos_token": True}
    transformers.AutoTokenizer.from_pretrained(folder, **tokens).save_pretrained(folder)
    return folder


def trained(path, folder, rules=NEW, **options):
    """Return each input with the label that counts for it."""
    tokenizer = TransformersTokenizer(tokenizer_path=str(folder))
    dataset = LocalTextDataset(Corpus(str(path), rules=rules, **options), tokenizer, seq_len=32)
    dataset.pad_last_pieces()
    inputs, labels = map(torch.cat, zip(*((each["input"], labels) for each, labels in dataset), strict=True))
    return list(zip(inputs[labels >= 0].tolist(), labels[labels >= 0].tolist(), strict=True))


@pytest.mark.parametrize("side", ["left", "right"])
@pytest.mark.parametrize("prompt", [0, 3])
@pytest.mark.parametrize("save", ["save_to_disk", "to_parquet"])
def test_mapped_dataset_trains_what_transformers_would(folder, tmp_path, save, prompt, side):
    reference = transformers.AutoTokenizer.from_pretrained(folder, padding_side=side)

    def tokenize(row):
        ids = reference(row["text"].upper(), padding="max_length", max_length=20)
        first = ids["attention_mask"].index(1)
        labels = [-100] * (first + prompt) + ids["input_ids"][first + prompt :]
        return dict(ids) | ({"labels": labels} if prompt else {})

    getattr(Dataset.from_dict({"text": TEXTS}).map(tokenize), save)(path := tmp_path / "a.parquet")
    rows = [reference(text.upper())["input_ids"][max(0, prompt - 1) :] for text in TEXTS]
    assert trained(path, folder) == [pair for ids in rows for pair in itertools.pairwise(ids)]
    assert trained(path, folder, field="text") == trained(path, folder, EARLIER_RULES) != trained(path, folder)


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"labels": [[2, 3, 4]]}, '"labels" other than its ids'),
        ({"labels": [1]}, 'must hold lists of integers in "labels"'),
        ({"attention_mask": [[1, 2, 2]]}, "other values than 0 and 1"),
        ({"completion_mask": [[0, 1, 1]]}, 'must hold no "completion_mask"'),
        ({"input_ids": [[1, 999]]}, "outside the vocabulary"),
    ],
)
def test_column_that_cannot_be_obeyed_is_refused(tmp_path, columns, message):
    Dataset.from_dict({"input_ids": [[1, 2, 3]]} | columns).to_parquet(tmp_path / "a.parquet")
    with pytest.raises(ConfigError, match=message):
        check_files(tmp_path, vocab_size=258)


def test_rows_that_end_in_padding_are_refused_unless_that_is_the_end_token(folder, tmp_path):
    tokenizer = TransformersTokenizer(tokenizer_path=str(folder))

    def check(token):
        numpy.save(tmp_path / "a.npy", [[7, 8, tokenizer.eos_id, token, token]] * 9)
        require_usable(Corpus(str(tmp_path), eos_id=tokenizer.eos_id), lambda: tokenizer, 8)

    with pytest.raises(ConfigError, match="repeated pad_tokens in 9 of 9"):
        check(tokenizer.pad_id)
    tokenizer.pad_id = tokenizer.eos_id
    check(tokenizer.pad_id)


@pytest.mark.parametrize("body", ["Hi", "Hi there. " * 9000], ids=["short", "in chunks"])
def test_new_source_adds_no_special_token_that_a_text_has(folder, tmp_path, body):
    write(tmp_path, {"plain.jsonl": jsonl([body]), "marked.jsonl": jsonl([f"<turn>{body}<end>"])})
    plain = trained(tmp_path / "plain.jsonl", folder)
    assert trained(tmp_path / "marked.jsonl", folder) == plain
    assert len(trained(tmp_path / "marked.jsonl", folder, EARLIER_RULES)) == len(plain) + 2
