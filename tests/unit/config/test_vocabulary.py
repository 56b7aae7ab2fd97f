"""A step has its tokenizer, and neither a start nor an export uses another vocabulary."""

import hashlib
import json
import re
import shutil

import pytest
import torch.distributed.checkpoint as dcp
from tokenizers import Tokenizer, models, normalizers

from monarch_titan.checkpoints.bucket.download import StoredStep
from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.cli.main import main
from monarch_titan.cli.validate import validate_options
from monarch_titan.config.loader import find, load, load_given
from monarch_titan.config.vocabulary import require_same_vocabulary, use_trained_tokenizer
from monarch_titan.config.writer import to_toml
from monarch_titan.control.events import Restarted, Resumed, RunStarted
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed
from monarch_titan.titan.rules.common_rules import build_tokenizer
from monarch_titan.titan.text.assets import copy_assets_to_run
from monarch_titan.titan.text.vocabulary import Vocabulary
from tests.support.checkpoints import previous, save, seal
from tests.support.initial_weights import configured
from tests.support.published import save_model
from tests.support.threads.actions import fall_behind, kill
from tests.support.threads.run import ALONE, CHECKPOINTS, CONFIG

pytestmark = pytest.mark.slow

SAVING = (ALONE, CHECKPOINTS, "checkpoint.interval=4")
URL = "checkpoint.folder=s3://runs/a"
TOKENS = ("a", "b", "ab", "ba")
SWAPPED = ("b", "a", "ab", "ba")
MERGES = (("a", "b"), ("b", "a"))


def write_tokenizer(folder, tokens=TOKENS, merges=MERGES, added=("<end>", "<|reserved_0|>"), lower=False, **settings):
    library = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, list(merges)))
    library.add_special_tokens(list(added))
    if lower:
        library.normalizer = normalizers.Lowercase()
    folder.mkdir(exist_ok=True)
    library.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return folder


@pytest.fixture
def tokenizer(tmp_path):
    return write_tokenizer(tmp_path / "tokenizer")


@pytest.mark.parametrize(
    ("change", "difference"),
    [
        ({"tokens": SWAPPED}, "the token 'a' has the id 1 and not 0"),
        ({"merges": MERGES[::-1]}, "the merges differ"),
        ({"added": ["<stop>"]}, "the token '<end>' (id 4) is missing"),
        ({"added": ["<tool>", "<end>"]}, "the token '<end>' has the id 5 and not 4"),
        ({"added": ["<end>", "<tool>", "<more>"]}, ""),
        ({"chat_template": "{{ messages }}"}, ""),
    ],
)
def test_only_other_ids_and_merges_make_another_vocabulary(tokenizer, change, difference):
    trained = Vocabulary.read(tokenizer)
    assert Vocabulary.read(write_tokenizer(tokenizer, **change)).difference(trained) == difference


@pytest.mark.parametrize("from_bucket", [False, True])
@pytest.mark.not_in_ci
def test_another_vocabulary_is_refused_and_the_way_out_works(run, bucket, tokenizer, from_bucket):
    options = (*SAVING, URL, f"hf_assets_path={tokenizer}")
    run.train(*options, "training.steps=4")
    write_tokenizer(tokenizer, SWAPPED)
    if from_bucket:
        shutil.rmtree(run.folder)
    for other in (tokenizer, "byte_tokenizer"):
        with pytest.raises(ConfigError, match="hf_assets_path must have the vocabulary of step 4"):
            run.train(*options, f"hf_assets_path={other}")
    (error,) = validate_options(find(CONFIG, [*options, f"dump_folder='{run.folder}'"])).errors
    run.train(*options, "hf_assets_path=" + re.search("set it to ('.*?')", error)[1])
    assert run.events(Resumed, "step") == [4]


def test_start_without_the_folder_takes_the_files_of_its_step(run, tokenizer):
    run.train(*SAVING, f"hf_assets_path={tokenizer}", "training.steps=4")
    shutil.rmtree(tokenizer)
    run.train(*SAVING, f"hf_assets_path={tokenizer}")
    assert "resumes with the files in its checkpoint" in str(run.events(RunStarted, "notes"))
    assert Vocabulary.read(run.checkpoint(8) / "assets/tokenizer").ids["ba"] == 3
    assert load(run.folder / "config.toml").hf_assets_path == str(tokenizer)


@pytest.mark.parametrize("rules", ["transformers", "torchtitan"])
def test_restarted_replica_ignores_an_overwritten_folder(run, tokenizer, rules):
    for action in (fall_behind, lambda _: write_tokenizer(tokenizer, SWAPPED), kill):
        run.before(step=6, replica=0, do=action)
    run.train(*SAVING, f"hf_assets_path={tokenizer}", f"torchtitan.tokenization={rules}")
    assert run.events(Restarted)
    assert run.replicas[0].trainer.tokenizer.token_to_id("a") == 0


@pytest.mark.parametrize("has_checksum", [False, True])
def test_step_without_the_files_is_compared_by_its_checksum_or_its_folder(tmp_path, tokenizer, has_checksum):
    run = RunFolder(tmp_path / "run")
    part = save(run.checkpoints(0), 4)
    (part / "config.toml").write_text(f'hf_assets_path = "{tokenizer}"')
    if has_checksum:
        checksum = hashlib.sha256(b'{"a": 0, "ab": 2, "b": 1, "ba": 3}').hexdigest()[:16]
        run.first_model.write_text(json.dumps({"tokens": checksum}))
        shutil.rmtree(tokenizer)

    def start(source):
        config = load(CONFIG, CHECKPOINTS, f"dump_folder={run.path}", f"hf_assets_path={source}")
        return require_same_vocabulary(config, previous(config))

    assert start(write_tokenizer(tmp_path / "moved")) == []
    for other in (write_tokenizer(tmp_path / "other", SWAPPED), "byte_tokenizer"):
        with pytest.raises(ConfigError, match="use the tokenizer that was in"):
            start(other)


def test_published_model_needs_its_vocabulary_unless_its_weights_are_named(tmp_path, tokenizer):
    model = save_model(tmp_path / "model", "llama_tied")
    options = f"torchtitan.model={model}", f"hf_assets_path={tokenizer}"
    with pytest.raises(ConfigError, match=r"vocabulary of the initial weights .* on purpose"):
        require_same_vocabulary(load_given(find(None, options)).config, NEW_RUN)
    named = f"checkpoint.initial_load_path={model}", "checkpoint.initial_load_in_hf=true"
    assert len(require_same_vocabulary(configured(model, *options, *named), NEW_RUN)) == 1


def test_run_of_a_published_model_is_exported_and_continued_without_its_folder(tmp_path):
    model = save_model(tmp_path / "model", "llama_tied")
    config = configured(model)
    run = RunFolder(tmp_path / "model-run")
    part = seal(run.step_dir(0, 4))
    dcp.save(installed.meta_model(config).whole.to_empty(device="cpu").state_dict(), checkpoint_id=part, no_dist=True)
    (part / "config.toml").write_text(to_toml(config))
    copy_assets_to_run(config, run)
    shutil.copytree(run.assets, part / "assets")
    moved = model.rename(tmp_path / "moved")
    for source in (run.path, part):
        output = tmp_path / f"export-{source.name}"
        assert main(["export", str(source), "-o", str(output)]) == 0
        for name in ("tokenizer.json", "additional_chat_templates/tool_use.jinja"):
            assert (output / name).read_bytes() == (moved / name).read_bytes()
    config = configured(model)
    notes = use_trained_tokenizer(config, previous(config))
    assert build_tokenizer(config).eos_id == 256
    assert [note.partition(":")[0] for note in notes] == ["torchtitan.model"]


def test_export_of_a_url_refuses_before_the_large_download(run, bucket, tmp_path, monkeypatch, capsys):
    run.train(*SAVING, URL, "training.steps=4")
    monkeypatch.setattr(StoredStep, "announcement", lambda *_: pytest.fail("the download begins"))
    assert main(["export", "s3://runs/a", "-o", str(tmp_path / "export")]) == 2
    assert "Hugging Face adapter" in capsys.readouterr().err
