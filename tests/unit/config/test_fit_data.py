"""The sequence length and the schedule that are chosen for a published model fit its data, and are chosen once."""

import gzip
import itertools
import json
import random
import shutil

import pyarrow
import pyarrow.parquet
import pytest

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.run_record import RunRecord, SourceTokens
from monarch_titan.config.checks import check
from monarch_titan.config.loader import load
from monarch_titan.config.writer import to_toml
from monarch_titan.data.reading import sampling
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.errors import ConfigError
from monarch_titan.plugin.prepare import prepare
from monarch_titan.plugin.start_check import StartCheck, without_starting
from monarch_titan.resume.one_time_options import apply_once, chosen_for_model
from monarch_titan.resume.phase_defaults import fit_to_phase
from monarch_titan.titan import installed
from tests.support.chats import PLAIN, configured, write_rows
from tests.support.checkpoints import seal
from tests.support.published import edit_config, save_model
from tests.support.text_loaders import TOKENIZER

pytestmark = pytest.mark.slow

ONE_PASS = "dataloader.infinite=false"


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = save_model(tmp_path_factory.mktemp("model"), "llama_tied")
    edit_config(folder, max_position_embeddings=1500)
    (folder / "chat_template.jinja").write_text(PLAIN)
    return folder


@pytest.fixture
def chosen(model, tmp_path):
    """Return the options for chats whose answers have these lengths. A character is a token."""

    def options(answers, *more):
        path = write_rows(tmp_path / "a.jsonl", [{"prompt": "Q", "completion": "x" * each} for each in answers])
        return installed.titan_options(configured(model, path, f"dump_folder={tmp_path}/run", *more))

    return options


@pytest.mark.parametrize(
    ("answers", "length"),
    [
        ([20] * 5, 256),
        ([20] * 12 + [420] * 8, 512),
        ([200] * 300 + [700], 1024),
        ([200] * 400 + [700], 256),
        ([20, 1400], 1500),
        ([200] * 1100 + [2000], 256),
    ],
)
def test_length_leaves_out_less_than_a_hundredth_of_the_answers(chosen, answers, length):
    assert chosen(answers).seq_len == length


def require_chats(model, rows, tmp_path, *options):
    path = write_rows(tmp_path / "a.jsonl", rows)
    given = f"hf_assets_path={model}", f"dataloader.dataset_path={path}", f"dump_folder={tmp_path}/run"
    with without_starting(load("llama3_debug", *given, *options)) as start:
        start.check_job()


@pytest.mark.parametrize(("rows", "few", "many"), [(100, 2, 3), (3000, 20, 120)])
@pytest.mark.last_case_in_ci
def test_template_may_cost_only_a_few_chats(model, tmp_path, rows, few, many):
    question = {"role": "user", "content": "Q"}
    answer = {"role": "assistant", "content": "A"}
    call = answer | {"tool_calls": [{"type": "function", "function": {"name": "ask", "arguments": {}}}]}

    def chats(calls):
        return [{"messages": [question, each]} for each in [answer] * (rows - calls) + [call] * calls]

    require_chats(model, chats(few), tmp_path)
    with pytest.raises(ConfigError, match=r"2% of unusable rows, got \d+ among \d+ checked rows: .* has tool_calls"):
        require_chats(model, chats(many), tmp_path)


def test_long_chats_count_as_unusable_unless_the_user_sets_the_length(chosen):
    def check_job(*options):
        with without_starting(chosen([20] * 20 + [2000], "loss.num_chunks=1", *options).config) as start:
            start.check_job()

    with pytest.raises(ConfigError, match=r"got 1 among 21 checked rows: .* set training\.seq_len to 1500 to skip"):
        check_job()
    check_job("training.seq_len=1500")


def test_new_run_makes_one_pass_unless_the_user_sets_its_length_and_a_resumed_one_does_as_before(chosen, tmp_path):
    assert not chosen([20]).data.infinite and not chosen([20], "torchtitan.train_from_scratch=true").data.infinite
    assert chosen([20], "training.steps=9").data.infinite
    for first, later in itertools.permutations([(), ("training.steps=9",)]):
        saved(options := chosen([20], *first), tmp_path)
        assert chosen([20], *later).data.infinite == options.data.infinite
        shutil.rmtree(tmp_path / "run")


@pytest.mark.parametrize("steps", [(), ("training.steps=500", ONE_PASS)], ids=["chosen", "set"])
def test_summary_of_one_pass_names_only_a_shortfall_from_the_users_steps(chosen, steps):
    with prepare(chosen([20] * 9, *steps).config, []) as prepared:
        assert prepared.first_events[0].steps_are_limit == (not steps)


def test_schedule_of_one_pass_ends_with_the_data_but_the_run_may_go_on(chosen):
    answers = [100] * 120  # two chats fill a sequence
    options = chosen(answers, ONE_PASS, "monarch.num_replicas=2")
    check(options.config)
    assert (options.steps, options.schedule_steps, options.schedule.warmup_steps) == (1000, 30, 3)
    assert options.schedule.min_lr_factor == 0.1
    assert chosen(answers * 10, ONE_PASS).steps == 6000
    assert chosen(answers, ONE_PASS, "lr_scheduler.total_steps=3000").steps == 3000
    for more in (
        ["dataloader.infinite=true"],
        [ONE_PASS, "training.steps=20"],
        [ONE_PASS, "lr_scheduler.min_lr_factor=0"],
    ):
        assert chosen(answers, *more).schedule_steps is None


@pytest.mark.parametrize(
    ("first", "kept"),
    [
        ((), (512, 1000, 60, 6)),
        (("training.seq_len=256", "training.steps=1000", "lr_scheduler.total_steps=null"), (256, 1000, None, 100)),
    ],
    ids=["chosen", "as 0.7.0 chose"],
)
def test_resumed_run_keeps_the_choice(chosen, tmp_path, first, kept):
    text = to_toml(chosen([400] * 60, ONE_PASS, *first).config)
    seal(step := tmp_path / "run/replica_0/checkpoint/step-5")
    (step / "config.toml").write_text(text)
    options = chosen([400] * 60 + [3000] * 60, ONE_PASS)
    assert (options.seq_len, options.steps, options.schedule_steps, options.schedule.warmup_steps) == kept


@pytest.mark.parametrize("read", [2**26, 2**21], ids=["all rows", "some places"])
@pytest.mark.parametrize("suffix", ["jsonl", "jsonl.gz", "json", "parquet", "txt"])
def test_sample_of_a_large_source_tells_its_tokens(tmp_path, monkeypatch, suffix, read):
    monkeypatch.setattr(sampling, "TOKENIZED_BYTES", 2**19)
    monkeypatch.setattr(sampling, "READ_BYTES", read)
    monkeypatch.setattr(sampling, "PLACES", 4)
    chance = random.Random(1)
    tokens = 0
    for number, count in enumerate([2000, 6000, 4000]):
        texts = [chance.randbytes(chance.randrange(100, 200 * (number + 1))).hex() for _ in range(count)]
        tokens += sum(map(len, texts))
        rows = [{"text": text} for text in texts]
        lines = "\n".join(map(json.dumps, rows)).encode()
        content = {"jsonl": lines, "json": json.dumps(rows).encode(), "txt": "\n".join(texts).encode()}
        path = tmp_path / f"{number}.{suffix}"
        if suffix == "parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path, row_group_size=500)
        else:
            path.write_bytes(content.get(suffix) or gzip.compress(lines, 1))
    sample = list(sampling.measure(Corpus(str(tmp_path)), TOKENIZER))
    assert sum(each.weight * sum(each.lengths) for each in sample) == pytest.approx(tokens, rel=0.1)


def saved(options, tmp_path):
    seal(step := tmp_path / "run/replica_0/checkpoint/step-3")
    (step / "config.toml").write_text(to_toml(options.config))


def test_no_earlier_estimate_cuts_a_pass_short(chosen, tmp_path):
    saved(chosen([200] * 12, ONE_PASS), tmp_path)
    options = chosen([200] * 1200, ONE_PASS)
    assert (options.steps, options.schedule_steps) == (12_000, 12)


def test_other_data_in_a_resumed_run_gets_its_length(chosen, tmp_path):
    saved(chosen([20] * 12), tmp_path)
    assert chosen([400] * 12, "checkpoint.exclude_from_loading=[dataloader]").seq_len == 512


def test_phase_gets_its_own_warm_up_and_length_and_keeps_them_with_more_steps(model, tmp_path):
    path = write_rows(tmp_path / "a.jsonl", [{"prompt": "Q", "completion": "x" * 200}] * 300)

    def started(record, step, *options):
        config = configured(model, path, f"dump_folder={tmp_path}/run", *options)
        point, own = ResumePoint(step=step, options=record.as_options()), chosen_for_model(config)
        fit_to_phase(config, point, own)
        apply_once(config, point, own)
        found = installed.titan_options(config)
        return config.torchtitan.start.record, (found.schedule.warmup_steps, found.schedule_steps)

    phase = "checkpoint.exclude_from_loading=[lr_scheduler]"
    record, schedule = started(RunRecord(), 500, phase, "training.steps=530")
    assert schedule == (3, 30)
    record, schedule = started(record, 520, phase, "training.steps=560")
    assert (record.schedule_start, schedule) == (500, (6, 60))
    read = RunRecord(sources=[SourceTokens(path=str(path), tokens=256 * 200)])
    assert started(read, 200, phase, ONE_PASS)[1] == (10, 100)


def test_start_fits_the_warm_up_to_a_phase(model, tmp_path):
    path = write_rows(tmp_path / "a.jsonl", [{"prompt": "Q", "completion": "A"}])
    options = f"dump_folder={tmp_path}/run", "checkpoint.exclude_from_loading=[lr_scheduler]", "training.steps=530"
    point = ResumePoint(step=500, options=RunRecord().as_options())
    start = StartCheck(configured(model, path, *options), None, point)
    assert installed.titan_options(start.config).schedule.warmup_steps == 3
