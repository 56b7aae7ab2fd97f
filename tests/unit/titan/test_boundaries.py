"""Training and export agree on the tokens around a document."""

import itertools
import types

import numpy
import pytest
import transformers

from monarch_titan.checkpoints.folder.step_files import PACKAGE_VERSION, write_options
from monarch_titan.config.kept_options import keep_options
from monarch_titan.config.loader import find, load_given
from monarch_titan.data.formats import token_formats
from monarch_titan.resume.data import list_data
from monarch_titan.resume.earlier_starts import keep_special_inputs
from monarch_titan.titan import installed
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.checks.checkpoint_checks import recorded
from monarch_titan.titan.hf.hugging_face import complete, read_json
from monarch_titan.titan.rules.common_rules import build_tokenizer
from monarch_titan.titan.text.local_text import SPECIAL_INPUTS, input_record, open_texts
from tests.support.checkpoints import previous, seal
from tests.support.published import edit_config, save_model
from tests.support.text_files import read

END = 256


@pytest.fixture
def model(tmp_path):
    """Like GPT-2's folder, it has one token for both ends, which only config.json names."""
    edit_config(folder := save_model(tmp_path / "model", "llama_tied"), bos_token_id=END, eos_token_id=END)
    (folder / "tokenizer_config.json").write_text("{}", encoding="utf-8")
    return folder


def configured(model, *options):
    return load_given(find(None, (f"torchtitan.model={model}", "activation_checkpoint.mode=none", *options))).config


def exported(model, ids, *options):
    """Return the first inputs of a token file, and the folder that the run would export."""
    numpy.save(file := model.with_name("ids.npy"), numpy.array(ids * 20, dtype="uint16"))
    list_data(config := configured(model, f"dataloader.dataset_path={file}", *options)).store(model)
    tokenizer = build_tokenizer(config) or ByteTokenizer()
    texts = open_texts(config.dataloader, tokenizer, 6, 0, 1, infinite=False)
    keep_special_inputs(config, previous(config))
    read = input_record(installed.titan_options(config), types.SimpleNamespace(texts=texts), tokenizer).get(
        SPECIAL_INPUTS
    )
    (folder := model.with_name("export")).mkdir()
    complete(folder, installed.titan_options(config).model, tokenizer, config.hf_assets_path, special_inputs=read)
    return next(iter(texts))[0]["input"].tolist(), folder


@pytest.mark.parametrize(
    ("stored", "end"),
    [
        (None, [END]),
        ({"torchtitan": {"tokenization": "transformers"}}, []),  # 0.2.0
        ({"torchtitan": {"tokenization": "transformers", "find_boundaries": False}, PACKAGE_VERSION: "0.7.0"}, []),
        ({"torchtitan": {"tokenization": "transformers", "find_boundaries": True}, PACKAGE_VERSION: "0.7.0"}, [END]),
    ],
)
def test_end_token_comes_from_config_json_unless_the_run_has_had_none(model, tmp_path, stored, end):
    options = stored
    for step in (1, 2):
        if options:
            write_options(seal(tmp_path / f"run/replica_0/checkpoint/step-{step}"), options)
        config = configured(model, f"dump_folder={tmp_path}/run")
        keep_options(config, previous(config))
        assert build_tokenizer(config).encode("a", add_eos=True)[1:] == end
        options = recorded(config)


@pytest.mark.parametrize(
    ("ids", "inputs", "begin"), [([END, 5, 6], [END, 5, 6] * 2, END), ([5, 6, END], [5, 6] * 3, None)]
)
def test_export_begins_with_the_separator_only_if_training_has_read_it(model, ids, inputs, begin):
    read, folder = exported(model, ids)
    assert read == inputs
    for name in ("config.json", "generation_config.json"):
        assert (read_json(folder / name).get("bos_token_id") is None) == (begin is None)


@pytest.mark.parametrize("begin", [[ByteTokenizer().bos_id], []])
def test_exported_tokenizer_adds_no_token_that_the_token_files_lack(model, begin):
    _, folder = exported(model, [*begin, 5, 6, ByteTokenizer().eos_id], "hf_assets_path=byte_tokenizer")
    assert transformers.AutoTokenizer.from_pretrained(folder)("a")["input_ids"] == [*begin, ord("a")]


@pytest.mark.parametrize("reads", [True, False])
def test_pieces_of_a_long_file_predict_each_token_once(tmp_path, monkeypatch, reads):
    monkeypatch.setattr(token_formats, "PIECE", 8)
    numpy.save(file := tmp_path / "ids.npy", ids := [0, *numpy.random.default_rng(0).integers(0, 7, 300)])
    pieces = read(file, eos_id=0, reads_separator=reads).values()
    labels = [number for piece in pieces for document in piece for number in document[1:]]
    assert labels == [number for before, number in itertools.pairwise(ids) if reads or before]


@pytest.mark.parametrize(("earlier", "begin"), [([END], END), (None, END), ([], None)])
def test_begin_token_of_earlier_starts_stays(model, tmp_path, earlier, begin):
    (step := tmp_path / "run/replica_0/checkpoint/step-1").mkdir(parents=True)
    seal(step)
    write_options(step, {SPECIAL_INPUTS: earlier})
    options = f"dump_folder={tmp_path}/run", "checkpoint.exclude_from_loading=[dataloader]"
    assert read_json(exported(model, [5, 6, END], *options)[1] / "config.json")["bos_token_id"] == begin
