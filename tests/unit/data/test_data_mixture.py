"""Mixtures of sources: their options, shares and positions, and positions from before there were mixtures."""

import gzip
import hashlib
from collections import Counter
from itertools import islice

import pytest

from monarch_titan.cli.main import main
from monarch_titan.config.checks import check
from monarch_titan.config.loader import load
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.options.data import Source
from monarch_titan.titan import installed
from tests.support.text_files import write_jsonl, write_parquet
from tests.support.text_loaders import TOKENIZER, lists, loader


def mixture(folder, weights=(70, 20, 10), documents=1000, **options):
    """A loader whose samples are one document each: the letter of a source and a number."""
    sources = [
        Source(path=str(write_jsonl(folder / f"{name}.jsonl", numbered(name, range(documents)))), weight=weight)
        for name, weight in zip("abc", weights, strict=False)
    ]
    return loader(None, sources=sources, seq_len=6, **options)


def numbered(name, numbers):
    return [f"{name}{number:04}" for number in numbers]


def read(batches, count=None):
    return [TOKENIZER.decode(labels[0].tolist()) for _, labels in islice(batches, count)]


def assert_shares(samples, expected, tolerance=3):
    counts = Counter(sample[0] for sample in samples)
    assert [counts[name] for name in "abc"] == pytest.approx(expected, abs=tolerance)


def test_every_stretch_of_samples_has_the_shares_of_the_weights(tmp_path):
    samples = read(mixture(tmp_path), 1000)
    assert_shares(samples, [700, 200, 100])
    for start in range(900):
        assert_shares(samples[start : start + 100], [70, 20, 10])
    assert [sample for sample in samples if sample[0] == "c"][:90] == numbered("c", range(90))


def test_the_ranks_of_one_step_have_the_shares_of_the_weights(tmp_path):
    step = [read(mixture(tmp_path, documents=30, dp_rank=rank, dp_world_size=30), 1)[0] for rank in range(30)]
    assert_shares(step, [21, 6, 3], tolerance=1)


def test_finite_mixture_reads_every_source_once(tmp_path):
    shards = [read(mixture(tmp_path, documents=20, dp_rank=rank, dp_world_size=2, infinite=False)) for rank in (0, 1)]
    assert sorted(shards[0] + shards[1]) == [text for name in "abc" for text in numbered(name, range(20))]


@pytest.mark.parametrize(("infinite", "workers"), [(True, 0), (False, 0), (True, 2)])
def test_mixture_resumes_exactly(tmp_path, infinite, workers):
    first, second = (mixture(tmp_path, documents=8, infinite=infinite, num_workers=workers) for _ in range(2))
    batches, states, samples = iter(first), [], []
    for _ in range(24):
        states.append(first.state_dict())
        samples += read(batches, 1)
    for stop in [13] if workers else range(24):
        second.load_state_dict(states[stop])
        assert read(second, 24 - stop) == samples[stop:]


def test_weights_may_change_and_sources_may_be_appended_at_a_checkpoint(tmp_path):
    first, second = mixture(tmp_path, (1, 1)), mixture(tmp_path, (0, 1, 3))
    before = read(first, 50)
    second.load_state_dict(first.state_dict())
    after = read(second, 100)
    assert_shares(after, [0, 25, 75])
    for name in "bc":
        own = [sample for sample in before + after if sample[0] == name]
        assert own == numbered(name, range(len(own)))
    with pytest.raises(ConfigError, match=r"sources must begin with the 3 sources of the checkpoint, got 2 \(to stop"):
        first.texts.load_state_dict(second.texts.state_dict())


@pytest.mark.parametrize("shuffle", [False, True])
def test_shard_whose_only_document_is_empty_gets_data_in_later_epochs(tmp_path, shuffle):
    path = str(write_jsonl(tmp_path / "a.jsonl", ["abc", ""]))
    assert read(loader(path, dp_rank=1, dp_world_size=2, shuffle=shuffle), 5) == ["abc"] * 5


@pytest.fixture
def file(tmp_path):
    mixture(tmp_path)
    tables = "".join(f'[[data.sources]]\npath = "{tmp_path}/{name}.jsonl"\nweight = 2\n' for name in "ab")
    base = 'hf_assets_path = "byte_tokenizer"\n[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n'
    (tmp_path / "run.toml").write_text(base + tables)
    return tmp_path / "run.toml"


def test_sources_select_local_text_and_can_be_changed_in_a_written_config(file):
    config = load(file)
    assert installed.titan_options(config).data.name == "local_text"
    file.write_text(to_toml(config))
    assert load(file).dataloader == config.dataloader
    assert [source.weight for source in load(file, "data.sources.1.weight=5").dataloader.sources] == [2, 5]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("data.sources.1.weight=-1", "sources.1.weight must be finite and at least 0, got -1.0."),
        ("data.sources.1.weight=nan", "sources.1.weight must be finite and at least 0, got NaN."),
        ("data.sources.0.weight=0 data.sources.1.weight=0", "sources must have a weight greater than 0"),
        ("data.sources.1.path=/not/there", "sources.1.path must name a file or a folder that exists"),
        ("data.sources.1.encoding=hex", "sources.1.encoding must be an encoding that Python knows"),
        ("data.sources.1.weights=1", "did you mean data.sources.1.weight?"),
        ("dataloader.dataset_path=docs", 'dataset_path must be unset or "null" if there are sources'),
    ],
)
def test_wrong_source_is_refused(file, options, message):
    with pytest.raises(ConfigError) as refused:
        config = load(file, *options.split())
        installed.cpu().adapt_to_device(config)
        check(config)
    assert message in str(refused.value)


@pytest.mark.parametrize("name", ["data.sources", "dataloader.sources"])
@pytest.mark.parametrize("command", [["validate"], ["train", "--dry-run"]])
def test_message_spells_the_sources_as_the_user_did(capsys, name, command):
    assert main([*command, "llama3_debug", f"{name}=[{{path:/not/there}}]"]) == 2
    assert f" {name}.0.path must name a file" in capsys.readouterr().err


def test_wrong_validation_path_is_one_error(capsys):
    options = "validator.enable=true validator.steps=-1 validator.dataloader.dataset_path=/not/there"
    assert main(["validate", "llama3_debug", "monarch.procs_per_host=2", *options.split()]) == 2
    assert capsys.readouterr().err.count(" must ") == 1


def write_released_corpus(folder):
    write_jsonl(folder / "a.jsonl", [*numbered("a", range(2500)), None])
    write_parquet(folder / "b.parquet", numbered("b", range(50)), row_group_size=20)
    (folder / "c.txt").write_text("plain text")
    (folder / "d.txt.gz").write_bytes(gzip.compress(b"not part of the data"))


def test_position_of_the_released_reader_continues_with_its_samples(tmp_path):
    """The released reader wrote this state, and then read samples with this hash over three epochs."""
    write_released_corpus(tmp_path)
    data = loader(str(tmp_path), seq_len=64, dp_rank=1, dp_world_size=3).texts
    data.load_state_dict({"epoch": 0, "document": 1600, "token": 2, "samples": 50, "documents": 2552})
    samples = lists(islice(data, 100))
    again = loader(str(tmp_path), seq_len=64, dp_rank=1, dp_world_size=3).texts
    again.load_state_dict(data.state_dict())
    samples += lists(islice(again, 100))
    assert hashlib.sha256(str(samples).encode()).hexdigest()[:16] == "57e3d09459f7f5bf"
