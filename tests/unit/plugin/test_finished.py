"""A start in the folder of a finished run changes nothing, unless something is left to do."""

import shutil

import pytest

import monarch_titan as mt
from monarch_titan.control.events import Event, RunFinished, to_json
from monarch_titan.errors import CallbackFailed, ConfigError, RunFailed
from monarch_titan.plugin.finished import AlreadyFinished
from tests.support.threads.run import CHECKPOINTS, CONFIG, WITHOUT_PEERS

pytestmark = pytest.mark.slow

WITH_MODEL = "checkpoint.last_save_model_only=true"


class Upload(mt.Callback):
    has_bug = False

    def on_end(self):
        if self.has_bug and self.trainer.context.replica == 0:
            raise RuntimeError("the upload has a bug")


def finish(run, *options, status="succeeded", survives=()):
    run.marks_success = status == "succeeded"
    run.train(CHECKPOINTS, *options, survives=survives)
    run.marks_success = False
    with (run.folder / "events.jsonl").open("a") as file:
        file.writelines(to_json(event) + "\n" for event in [*run.events(Event), RunFinished(status=status, seconds=1)])


def test_repeat_says_one_line_and_returns_the_summary_of_the_run(run, capfd):
    finish(run)
    before = run.files()
    capfd.readouterr()
    summary = mt.train(mt.load(CONFIG, f"dump_folder='{run.folder}'", CHECKPOINTS, "metrics.log_freq=3"))
    assert (summary.status, summary.step) == ("succeeded", 8) and summary.loss is not None
    (line,) = capfd.readouterr().err.splitlines()
    assert line.startswith(f"the run in {run.folder} has already trained its 8 steps: raise training.steps")
    assert run.files() == before


@pytest.mark.parametrize(("status", "model"), [("succeeded", ()), ("failed", ()), ("failed", (WITH_MODEL,))])
def test_another_rate_is_refused_by_name(run, status, model):
    finish(run, *model, status=status)
    before = run.files()
    with pytest.raises(ConfigError, match=r"with optimizer.lr = 0.02, so 0.5 would train nothing: set another dump_f"):
        run.train(CHECKPOINTS, *model, "optimizer.lr=0.5")
    assert run.files() == before
    run.train(CHECKPOINTS, "optimizer.lr=0.5", "training.steps=12")


@pytest.mark.parametrize("option", ["monarch.num_replicas=1", "training.max_norm=5"])
@pytest.mark.last_case_in_ci
def test_export_takes_other_options_and_can_be_repeated(run, option):
    finish(run)
    finish(run, option, WITH_MODEL)
    with pytest.raises(AlreadyFinished):
        finish(run, option, WITH_MODEL)
    with pytest.raises(ConfigError, match="would train nothing"):
        finish(run, option, WITH_MODEL, "optimizer.lr=0.5")


def test_ranks_start_for_a_model_that_is_newly_wanted_or_missing(run):
    model = run.folder / "replica_0" / "model" / "step-8"
    finish(run, *WITHOUT_PEERS)
    for _ in range(2):
        finish(run, *WITHOUT_PEERS, WITH_MODEL)
        with pytest.raises(AlreadyFinished):
            finish(run, *WITHOUT_PEERS, WITH_MODEL)
        shutil.rmtree(model)


def test_ranks_start_after_a_start_that_did_not_succeed(run):
    finish(run, status="interrupted")
    finish(run)
    assert run.replicas


def test_on_end_that_never_succeeds_fails_the_run_and_the_same_command_repeats_only_the_end(run, monkeypatch):
    options = f"monarch.callbacks=['{__name__}.Upload']", "monarch.recovery.max_failures=4", WITH_MODEL
    monkeypatch.setattr(Upload, "has_bug", True)
    with pytest.raises(RunFailed, match="on_end has not finished in replica 0; step 8 is saved, so the same command"):
        finish(run, *options, survives=CallbackFailed)
    assert list(run.folder.glob("replica_*/model/step-8"))
    batches = len(run.inputs)
    monkeypatch.setattr(Upload, "has_bug", False)
    finish(run, *options)
    assert len(run.inputs) == batches
    with pytest.raises(AlreadyFinished):
        finish(run, *options)


@pytest.mark.parametrize("layout", [(), WITHOUT_PEERS])
@pytest.mark.last_case_in_ci
def test_run_whose_data_has_ended_continues_only_with_new_data(run, tmp_path, layout):
    (tmp_path / "texts").mkdir()
    for name in "ab":
        (tmp_path / "texts" / f"{name}.txt").write_text(name * 20)
    options = *layout, "torchtitan.config=on_texts", f"dataloader.dataset_path='{tmp_path}/texts'"
    options += "dataloader.infinite=false", "training.steps=90"
    finish(run, *options, status="interrupted")
    samples = len(run.inputs)
    finish(run, *options)
    assert len(run.inputs) == samples, "there is no second pass"
    with pytest.raises(AlreadyFinished, match="has already trained all its data"):
        finish(run, *options)
    with pytest.raises(ConfigError, match="would train nothing"):
        finish(run, *options, "optimizer.lr=0.5")
    (tmp_path / "texts" / "c.txt").write_text("c" * 7)
    finish(run, *options, "optimizer.lr=0.5")
    assert len(run.inputs) == samples + 1


def test_checkpoint_that_would_begin_the_next_epoch_gets_no_second_pass(run, tmp_path, monkeypatch):
    (tmp_path / "a.txt").write_text("a" * 20)
    options = *WITHOUT_PEERS, "torchtitan.config=on_texts", f"dataloader.dataset_path='{tmp_path}/a.txt'"
    options += "dataloader.infinite=false", "training.steps=90"
    with monkeypatch.context() as older:  # as monarch-titan 0.6.0 has saved it
        older.setattr("monarch_titan.upstream.as_unfinished", lambda state: state)
        finish(run, *options, status="interrupted")
    samples = len(run.inputs)
    finish(run, *options)
    assert len(run.inputs) == samples
