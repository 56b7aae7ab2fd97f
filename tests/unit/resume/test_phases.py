"""The same command, any number of times, gives the result of one uninterrupted run. Replicas are threads."""

import json
import random
import shutil

import pytest

import monarch_titan as mt
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint, newest
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.run_record import OneTimeOptions, RunRecord
from monarch_titan.cli.main import main
from monarch_titan.config.writer import to_toml
from monarch_titan.control.events import Resumed
from monarch_titan.errors import ConfigError
from monarch_titan.plugin.finished import AlreadyFinished
from monarch_titan.plugin.prepare import prepare
from monarch_titan.resume.one_time_options import fresh_exclusions
from tests.support.threads.actions import kill
from tests.support.threads.model import batch
from tests.support.threads.run import ALONE, CHECKPOINTS, CONFIG, SYNCHRONOUS, WITHOUT_PEERS

pytestmark = pytest.mark.slow

KEPT = CHECKPOINTS, "checkpoint.keep_latest_k=0", "checkpoint.interval=4"
DATA_ANEW = "checkpoint.exclude_from_loading=[dataloader]"
PHASE = "checkpoint.exclude_from_loading=[lr_scheduler]", "lr_scheduler.total_steps=null"
TEXTS = "torchtitan.config=on_texts"


@pytest.fixture(autouse=True)
def as_real_starts(run):
    run.marks_success = True


def record(run):
    return newest(RunFolder(run.folder).all_checkpoints()).record


def batches(run):
    """Return the numbers of shard 0's trained batches."""
    numbers = {tuple(batch(0, number)[0][0].tolist()): number for number in range(40)}
    return [numbers[each] for each in map(tuple, run.inputs) if each in numbers]


def branch(run, *options):
    target = run.folder.with_name("branch")
    assert main(["branch", str(run.folder), str(target), *options]) == 0
    run.folder = target


@pytest.mark.parametrize(
    ("before", "now", "acts"),
    [
        ("c4 a", "c4 ./a/", False),
        ("c4 a", "c4 b", True),
        ("c4 a", "local_text a", True),
        ("local_text a", "local_text b", False),
    ],
)
def test_excluded_dataloader_begins_anew_again_with_another_dataset(tmp_path, monkeypatch, before, now, acts):
    def job(data):
        name, path = data.split()
        return mt.load(
            "llama3_debug", CHECKPOINTS, DATA_ANEW, f"dataloader.dataset={name}", f"dataloader.dataset_path={path}"
        )

    (file := tmp_path / "config.toml").write_text(to_toml(job(before)))
    monkeypatch.setattr(ResumePoint, "record", RunRecord(one_time=OneTimeOptions(excluded=["dataloader"])))
    assert fresh_exclusions(job(now), ResumePoint(step=4, config_file=file), ()) == acts * ["dataloader"]


@pytest.mark.parametrize("options", [(), WITHOUT_PEERS], ids=str)
@pytest.mark.not_in_ci
def test_data_begins_anew_once_and_again_in_a_branch(run, options):
    run.train(*KEPT, *options, "training.steps=4")
    run.train(*KEPT, *options, DATA_ANEW, "training.steps=8")
    run.train(*KEPT, *options, DATA_ANEW, "training.steps=12", "optimizer.lr=0.01")
    assert any("has acted before step 8" in each and "branch" in each for each in run.events(Resumed, "notes")[0])
    branch(run)
    run.train(*KEPT, *options, DATA_ANEW, "training.steps=16")
    assert batches(run) == [*range(4), *range(8), *range(4)]


@pytest.mark.not_in_ci
def test_run_goes_back_once_for_each_step_that_is_named(run):
    run.train(*KEPT, "training.steps=12")
    resumed = []
    for step, steps in [(4, 12), (4, 16), (8, 12), (8, 16)]:
        run.train(*KEPT, f"checkpoint.load_step={step}", f"training.steps={steps}")
        resumed += run.events(Resumed, "step")
    assert resumed == [4, 12, 8, 12]
    run.train(*KEPT, "checkpoint.load_step=8", "checkpoint.load_only=true", "training.steps=9")
    assert run.events(Resumed, "step") == [8]


class Rates(mt.Callback):
    seen = {}  # noqa: RUF012

    def on_setup(self):
        next(iter(self.trainer.optimizers)).register_step_pre_hook(self.note)

    def note(self, optimizer, *_):
        self.seen[self.trainer.step] = round(float(optimizer.param_groups[0]["lr"]) / 0.02, 6)


@pytest.mark.parametrize("options", [(), (SYNCHRONOUS,), WITHOUT_PEERS], ids=str)
@pytest.mark.not_in_ci
def test_phase_has_the_rates_of_a_new_run_through_a_stop(run, monkeypatch, options):
    monkeypatch.setattr(Rates, "seen", {})
    options = *KEPT, *options, f"monarch.callbacks=[{__name__}.Rates]"
    schedule = "lr_scheduler.warmup_steps=3", "lr_scheduler.decay_ratio=0.5"
    run.train(*options, "training.steps=4")
    run.before(step=9, replica=0, do=run.stop)
    for _ in range(2):
        run.train(*options, *PHASE, *schedule, "training.steps=16")
    phase = [Rates.seen[step] for step in range(5, 17)]
    assert record(run).schedule_start == 4 and batches(run)[:9] == [*range(9)]

    run.train(*options, *PHASE, "lr_scheduler.warmup_steps=2", "training.steps=20")
    assert record(run).schedule_start == 16 and Rates.seen[17] == 0.5
    with pytest.raises(AlreadyFinished, match="is in a later phase, since step 16"):
        run.train(*options, *PHASE, *schedule, "training.steps=16")
    with pytest.raises(ConfigError, match=r"trained these 16 steps with .*lr = 0.02, so 0.5 would train nothing"):
        run.train(*options, *PHASE, *schedule, "training.steps=16", "optimizer.lr=0.5")
    for steps in (2, 4):  # a script may have extended its first phase
        with pytest.raises(AlreadyFinished):
            run.train(*options, f"training.steps={steps}")
    run.folder = run.folder.with_name("new")
    run.train(*options, PHASE[1], *schedule, "training.steps=12")
    assert phase == [Rates.seen[step] for step in range(1, 13)]


def test_schedule_must_cover_its_phase(run):
    run.train(*KEPT, "training.steps=8")
    with pytest.raises(ConfigError, match=r"total_steps must be at least 8, the steps from 8 to training.steps"):
        run.train(*KEPT, PHASE[0], "lr_scheduler.total_steps=7", "training.steps=16")
    with pytest.raises(ConfigError, match=r"total_steps must be at least training.steps \(16\)"):
        run.train(*KEPT, "lr_scheduler.total_steps=8", "training.steps=16")


class Enough(mt.Callback):
    def __init__(self, step=3):
        self.step = step

    def on_step(self):
        if self.trainer.step == self.step and self.trainer.context.replica == 0:
            self.end_all()


ENDS = *KEPT, f"monarch.callbacks=[{__name__}.Enough]", "training.steps=12"


@pytest.mark.parametrize("options", [(), WITHOUT_PEERS], ids=str)
@pytest.mark.last_case_in_ci
def test_run_that_a_callback_has_ended_is_finished(run, options):
    run.train(*ENDS, *options)
    trained = len(run.inputs)
    with pytest.raises(AlreadyFinished, match="was ended by a callback at step"):
        run.train(*ENDS, *options)
    with pytest.raises(ConfigError, match=r"was ended by a callback at step \d with optimizer.lr = 0.02, so 0.5 would"):
        run.train(*ENDS, *options, "optimizer.lr=0.5")
    RunFolder(run.folder).last_success.unlink()  # as after a kill during on_end
    run.train(*ENDS, *options)
    assert len(run.inputs) == trained


def test_trainers_own_time_limit_stays_resumable(run, monkeypatch):
    class Limited(mt.MonarchTrainer):
        def should_continue_training(self):
            return super().should_continue_training() and self.step != 2

    monkeypatch.setattr(mt.MonarchTrainer.Config, "_owner", Limited)
    for last in (4, 12):
        run.train(*KEPT, "training.steps=12")
        assert run.commits("step")[-1] == last


def write_texts(folder):
    for name, count in {"a": 6, "b": 40}.items():
        rows = (json.dumps({"text": f"{name} {number:07}"}) + "\n" for number in range(count))
        (folder / f"{name}.jsonl").write_text("".join(rows))
    return f"dataloader.sources=[{{path:'{folder}/a.jsonl',weight:1}},{{path:'{folder}/b.jsonl',weight:1}}]"


@pytest.mark.parametrize("options", [(), (SYNCHRONOUS,), WITHOUT_PEERS], ids=str)
@pytest.mark.not_in_ci
def test_tokens_are_counted_over_a_kill_other_replicas_new_data_and_a_branch(run, tmp_path, options):
    job = *KEPT, TEXTS, write_texts(tmp_path), *options
    replicas = 1 if ALONE in options else 2
    run.train(*job, "training.steps=8")
    assert record(run).tokens == 8 * 8 * replicas
    run.before(step=10, replica=replicas - 1, do=kill)
    run.train(*job, "training.steps=16")
    tokens = record(run).tokens
    assert tokens == (8 * sum(run.commits("seen_batches")[-1]) if replicas > 1 else 8 * 16)
    run.train(*job, "monarch.num_replicas=3", "fault_tolerance.enable=true", "training.steps=20")
    tokens += 8 * sum(run.commits("seen_batches")[-1])
    parent = run.folder
    branch(run)
    run.train(*job, "monarch.num_replicas=1", "fault_tolerance.enable=true", DATA_ANEW, "training.steps=24")
    found = record(run)
    assert (found.parent.run, found.parent.step, found.parent.tokens) == (str(parent), 20, tokens)
    assert found.tokens == tokens + 4 * 8 == sum(each.tokens for each in found.sources)
    assert [each.size for each in found.sources] == [60, 400] and run.events(Resumed, "tokens") == [tokens]


@pytest.mark.parametrize("excluded", ["[train_state,lr_scheduler]", "[lr_scheduler]"])
@pytest.mark.last_case_in_ci
def test_start_from_one_replicas_folder_names_the_command_that_works(run, excluded):
    job = *KEPT, "dataloader.names_reader=true"
    run.train(*job)
    first, step = run.folder, run.checkpoint(8)
    run.folder = first.with_name("phase")
    initial = f"checkpoint.initial_load_path={step}", "checkpoint.initial_load_model_only=false"
    with pytest.raises(ConfigError, match=f"monarch-titan branch {first} NEW_FOLDER --step 8"):
        run.train(*job, *initial, f"checkpoint.exclude_from_loading={excluded}", "training.steps=16")


# validate and --dry-run refuse a start exactly when train does, and write nothing

CHANGES = (
    *("training.steps=4", "training.steps=16", "training.steps=16", "training.steps=200", "optimizer.lr=0.5"),
    *("checkpoint.load_step=4", "checkpoint.load_step=7", "monarch.skip_data=[4,2]", "monarch.skip_data=[5,2]"),
    *(DATA_ANEW, PHASE[0], "checkpoint.exclude_from_loading=[optimizer]", "lr_scheduler.total_steps=8"),
    *("monarch.num_replicas=1", "monarch.num_replicas=3", "monarch.callbacks=[]", "checkpoint.folder=other"),
    *("optimizer.param_groups.0.optimizer_kwargs.amsgrad=true", "checkpoint.last_save_model_only=true"),
    *("checkpoint.load_only=true", "fault_tolerance.sync_steps=2", "training.seq_len=16"),
)

DRAWS = 8


def drawn_run(run, chance, folder):
    """Train a run, and return its options."""
    texts = TEXTS, write_texts(folder)
    data = chance.choice([(), texts, (*texts, "dataloader.infinite=false", "training.steps=90")])
    options = [*chance.choice([KEPT, ENDS]), *chance.choice([(), (SYNCHRONOUS,), WITHOUT_PEERS]), *data]
    if chance.random() < 0.3:
        run.before(step=2, replica=0, do=run.stop)
    run.train(*options)
    if chance.random() < 0.2:
        for file in run.folder.glob("replica_*/checkpoint/step-*/seal-0.json"):
            file.write_text("{")
    return options


def refusal_of_train(options):
    try:
        with prepare(mt.load(CONFIG, *options), []):
            return ""
    except AlreadyFinished:
        return ""
    except ConfigError as error:
        return error.message


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.not_in_ci
def test_all_commands_refuse_the_same_starts(run, tmp_path, capfd, seed):
    chance = random.Random(seed)
    trained = [f"dump_folder='{run.folder}'", CHECKPOINTS, *drawn_run(run, chance, tmp_path)]
    before = run.files()
    shutil.copytree(run.folder, backup := tmp_path / "backup")
    for changes in [["training.steps=1"], [], *(chance.sample(CHANGES, chance.randint(1, 3)) for _ in range(DRAWS))]:
        options = [*trained, *changes]
        capfd.readouterr()
        codes = [main([*command, str(CONFIG), *options]) for command in (["validate"], ["train", "--dry-run"])]
        errors = capfd.readouterr().err
        assert run.files() == before, changes
        refusal = refusal_of_train(options)
        assert codes == [2 * bool(refusal)] * 2, (changes, refusal, errors)
        assert errors.count(refusal[-40:].rstrip(".")) >= 2, (changes, refusal, errors)
        shutil.rmtree(run.folder)
        shutil.copytree(backup, run.folder)
