"""Starts from a step in TorchTitan's own layout, and exports to it. ``test_round_trip.py`` has the real torchrun."""

import pickle
import shutil

import pytest
import torch.distributed.checkpoint as dcp

from monarch_titan.checkpoints.folder.step_files import is_borrowed
from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
from monarch_titan.control.events import Event, Restarted, Resumed
from monarch_titan.errors import ConfigError
from monarch_titan.resume.from_torchtitan import check_step
from monarch_titan.titan.contract import TitanOptions
from monarch_titan.titan.saving.plain_step import StepEntries
from tests.support.buckets import steps_in
from tests.support.checkpoints import flip
from tests.support.made_events import fold
from tests.support.threads.actions import kill, kill_for
from tests.support.threads.model import NumberedBatches, batch
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, CONFIG, SYNCHRONOUS, WITHOUT_PEERS

pytestmark = pytest.mark.slow

SAVING = (CHECKPOINTS, "checkpoint.interval=4", "dataloader.names_reader=true")
ANEW = "checkpoint.exclude_from_loading=['dataloader']"


def export(run, *flags):
    return main(["export", str(run.folder), "--for-torchtitan", *flags])


def keep_only_plain_steps(run):
    for path in run.folder.iterdir():
        if path.name != "checkpoint":
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    run.inputs.clear()


@pytest.fixture
def plain(run):
    """Step 4 of two data-parallel ranks, alone in the run's folder."""
    run.train(*SAVING, SYNCHRONOUS, "training.steps=4")
    assert export(run) == 0
    keep_only_plain_steps(run)
    return run.folder / "checkpoint/step-4"


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def notes(run):
    return " ".join(run.events(Resumed)[0].notes)


def batches_read(run, shard):
    numbers = {str(batch(shard, number)[0].tolist()): number for number in range(100)}
    return [numbers[key] for each in run.inputs if (key := str([each])) in numbers]


# The way in


@pytest.mark.not_in_ci
def test_run_resumes_with_the_whole_state_and_changes_no_file(run, plain):
    before = contents(plain)
    run.train(*SAVING, SYNCHRONOUS)
    run.assert_weights(Reference().synchronous_steps(8))
    assert contents(plain) == before
    assert str(plain) in notes(run) and 'torchtitan.tokenization = "torchtitan"' in notes(run)
    assert not run.checkpoint(4).exists(), "the borrowed step is gone"
    shutil.rmtree(plain)
    run.train(*SAVING, SYNCHRONOUS, "training.steps=10")
    run.assert_weights(Reference().synchronous_steps(10))


def test_batch_of_the_function_is_not_multiplied_by_the_replicas_unless_it_is_set(plain, monkeypatch):
    monkeypatch.setattr(TitanOptions, "is_language_model", True)
    config = load(CONFIG, *SAVING, "training.global_batch_size=2")
    assert "and now has 32" in " ".join(check_step(config, plain).notes)
    del config.torchtitan.origins.sources["training.global_batch_size"]  # as if the function had returned it
    with pytest.raises(ConfigError, match=r"had 16 tokens on average, and now has 32: .* to accept the larger step"):
        check_step(config, plain)


@pytest.mark.parametrize("method", ["diloco", "none"])
@pytest.mark.last_case_in_ci
def test_failure_in_the_first_window_does_not_rewind_the_data(run, plain, method):
    run.before(step=6, replica=1, do=kill)
    run.train(*SAVING, f"fault_tolerance.semi_sync_method={method}", "training.steps=12")
    assert min(batches_read(run, 1)) == min(batches_read(run, 0)) == 4


def test_run_restarts_from_torchtitans_step_before_it_has_its_own(run, plain):
    run.before(step=6, replica=0, do=kill)
    run.train(*SAVING, *WITHOUT_PEERS, ANEW)
    assert run.events(Restarted, "step") == [4]


def test_other_ranks_get_one_line_with_the_option_that_then_works(run, plain):
    with pytest.raises(ConfigError, match=r"must be 2, as when TorchTitan saved .* got 3 x 1.*exclude_from_loading"):
        run.train(*SAVING, "monarch.num_replicas=3")
    assert not list(run.folder.glob("replica_*"))
    run.train(*SAVING, "monarch.num_replicas=3", ANEW)
    assert run.events(Resumed, "step") == [4] and batches_read(run, 2) == [0, 1, 2, 3]


def test_count_of_tokens_continues(run, plain):
    run.train(*SAVING, SYNCHRONOUS)
    assert fold(*run.events(Event)).tokens == 8 * 2 * 8


@pytest.mark.parametrize(
    ("part", "options", "missing"),
    [
        ("optimizer", (), "the optimizer's exp_avg"),
        ("lr_scheduler", (), "a learning-rate schedule"),
        pytest.param(
            "nothing",
            ("optimizer.param_groups.0.optimizer_kwargs.amsgrad=true",),
            "the optimizer's max_exp_avg_sq",
            marks=pytest.mark.until(3, "later releases have no amsgrad and no DistMuon in a file"),
        ),
    ],
)
@pytest.mark.last_case_in_ci
def test_step_that_lacks_what_the_job_loads_is_refused_with_the_option_that_then_works(
    run, plain, part, options, missing
):
    (newest := plain.with_name("step-5")).mkdir()
    StepEntries(plain).describe(newest, lambda key: not key.startswith(part), {}, place=str)
    with pytest.raises(ConfigError, match=f"step-5 must have {missing}, which this job loads") as error:
        check_step(load(CONFIG, *SAVING, *options), newest)
    remedy = str(error.value).rpartition("or set ")[2].replace(" ", "").removesuffix(".")
    check_step(load(CONFIG, *SAVING, *options, remedy), newest)


def only_weights(step, target):
    target.mkdir()
    StepEntries(step).describe(target, lambda key: "." not in key, {}, place=str)


@pytest.mark.parametrize(
    ("fault", "told"),
    [("only weights", "has only weights"), ("cut", "is missing or cut short"), ("metadata", "where ")],
)
@pytest.mark.last_case_in_ci
def test_newest_step_that_torchrun_could_not_resume_is_refused_and_load_step_takes_another(run, plain, fault, told):
    newest = plain.with_name("step-6")
    if fault == "only weights":
        only_weights(plain, newest)
    else:
        shutil.copytree(plain, newest)
        file = newest / ("linked__0_0.distcp" if fault == "cut" else ".metadata")
        file.write_bytes(file.read_bytes()[:-20])
    with pytest.raises(ConfigError, match=f"step-6.*{told}.*checkpoint(er)?.load_step"):
        run.train(*SAVING)
    run.train(*SAVING, SYNCHRONOUS, "checkpoint.load_step=4")
    run.assert_weights(Reference().synchronous_steps(8))


def test_seed_checkpoint_gives_the_weights_of_a_new_run(run, plain, tmp_path_factory):
    only_weights(shutil.move(plain, tmp_path_factory.mktemp("elsewhere") / "step"), plain.with_name("step-0"))
    run.train(*SAVING, SYNCHRONOUS, "training.steps=1", "optimizer.param_groups.0.optimizer_kwargs.lr=0.0")
    seed = Reference().synchronous_steps(4)
    seed.step = 1
    run.assert_weights(seed)
    assert batches_read(run, 0) == [0]


@pytest.mark.not_in_ci
def test_damaged_steps_of_the_run_are_not_given_up_for_torchtitans(run, plain):
    run.train(*SAVING)
    for replica in (0, 1):
        flip(run.checkpoint(8, replica) / ".metadata")
    with pytest.raises(ConfigError, match="would overwrite"):
        run.train(*SAVING)
    shutil.copytree(plain, plain.with_name("step-8"))
    with pytest.raises(ConfigError, match="load_step must be a step with a complete checkpoint"):
        run.train(*SAVING, "checkpoint.load_step=8")


@pytest.mark.not_in_ci
def test_borrowed_step_is_neither_branched_nor_uploaded_and_a_killed_start_leaves_none_behind(run, plain, bucket):
    left = run.folder.parent / "left"

    def look(_):
        assert is_borrowed(run.checkpoint(4))
        shutil.copytree(run.folder, left, ignore=shutil.ignore_patterns("run.lock"))

    run.before(step=5, replica=0, do=look)
    run.train(*SAVING, "checkpoint.folder=s3://runs/a", "training.steps=8")
    assert steps_in(bucket) == [8]
    assert main(["branch", str(left), str(run.folder.parent / "new")]) == 2
    run.folder = left
    shutil.rmtree(left / "checkpoint")
    run.train(*SAVING)
    assert not run.events(Resumed)


# Out, and in again


def go_on_under_torchrun(run, tmp_path_factory, step):
    """Give the folder a later step of TorchTitan's."""
    folder = run.folder
    run.folder = tmp_path_factory.mktemp("torchrun")
    run.train(*SAVING, SYNCHRONOUS, f"training.steps={step}")
    assert export(run, "-o", str(folder / f"checkpoint/step-{step}")) == 0
    run.folder = folder


@pytest.mark.not_in_ci
def test_run_that_was_handed_over_comes_back_at_torchtitans_newest_step(run, tmp_path_factory):
    run.train(*SAVING, SYNCHRONOUS, "training.steps=4")
    assert export(run) == 0
    go_on_under_torchrun(run, tmp_path_factory, 6)
    run.train(*SAVING, SYNCHRONOUS)
    assert run.events(Resumed, "step", "outer_step") == [(6, 4)]
    run.assert_weights(Reference().synchronous_steps(8))


def test_export_has_each_shards_own_position_and_nothing_of_ours(run, capsys):
    run.before(step=3, replica=1, do=kill_for(2))
    run.train(*SAVING, SYNCHRONOUS)
    assert export(run) == 0 and "the data continues with 2 data-parallel ranks" in capsys.readouterr().err
    step = run.folder / "checkpoint/step-8"
    positions = {f"dp_rank_{shard}": max(batches_read(run, shard)) + 1 for shard in (0, 1)}
    assert StepEntries(step).state("dataloader") == positions | {"world_size": 2} and positions["dp_rank_1"] < 8
    names = {key.partition(".")[0] for key in pickle.loads((step / ".metadata").read_bytes()).state_dict_metadata}
    assert names == {"embedding", "head", "gain", "usage", "optimizer", "lr_scheduler", "dataloader", "train_state"}
    assert (step / "linked__0_share0.distcp").samefile(run.checkpoint(8) / "__0_share0.distcp")


@pytest.mark.not_in_ci
def test_dataloader_that_wraps_torchtitans_leaves_and_returns_with_all_positions(run, monkeypatch, capsys):
    save, restore = NumberedBatches.state_dict, NumberedBatches.load_state_dict
    monkeypatch.setattr(NumberedBatches, "state_dict", lambda loader: {"web": save(loader), "mix": 1})
    monkeypatch.setattr(NumberedBatches, "load_state_dict", lambda loader, state: restore(loader, state["web"]))
    run.train(*SAVING, SYNCHRONOUS, "training.steps=4")
    assert export(run) == 0
    said = capsys.readouterr().err
    assert "the data continues with 2 data-parallel ranks" in said and "differs" not in said
    state = StepEntries(run.folder / "checkpoint/step-4").state("dataloader")
    assert state == {"web": {"dp_rank_0": 4, "dp_rank_1": 4, "world_size": 2}, "mix": 1}
    keep_only_plain_steps(run)
    with pytest.raises(ConfigError, match="must be 2, as when TorchTitan saved"):
        run.train(*SAVING, "monarch.num_replicas=3")
    run.train(*SAVING, SYNCHRONOUS)
    run.assert_weights(Reference().synchronous_steps(8))


def test_export_names_a_position_that_differs_between_ranks_under_one_key(run, capsys):
    run.before(step=3, replica=1, do=kill_for(2))
    run.train(CHECKPOINTS, SYNCHRONOUS)
    assert export(run) == 0 and "the dataloader's next differs between ranks" in capsys.readouterr().err


def test_torchtitan_can_save_an_exported_step_again_without_changing_ours(run):
    run.train(*SAVING, *WITHOUT_PEERS, "training.steps=4")
    assert export(run) == 0
    before = contents(run.checkpoint(4))
    with pytest.warns(UserWarning):  # about the step that is there
        dcp.save({"other": 1}, checkpoint_id=run.folder / "checkpoint/step-4", no_dist=True)
    assert contents(run.checkpoint(4)) == before


def test_positions_of_resharded_texts_are_not_passed_on_as_whole_ones(run, tmp_path_factory):
    texts = tmp_path_factory.mktemp("texts") / "texts.jsonl"
    texts.write_text("".join(f'{{"text": "document {number}"}}\n' for number in range(200)))
    options = (
        CHECKPOINTS,
        "torchtitan.config=on_texts",
        "dataloader.dataset=local_text",
        f"dataloader.dataset_path={texts}",
    )
    run.train(*options, "training.steps=4")
    run.train(*options, "monarch.num_replicas=3")
    assert export(run) == 0
    keep_only_plain_steps(run)
    with pytest.raises(ConfigError, match="must have the whole data position of each rank"):
        run.train(*options, "monarch.num_replicas=3", "training.steps=12")


def test_export_says_what_torchtitan_cannot_continue(run, capsys):
    run.train(*SAVING, ALONE, "monarch.max_replicas=2")
    assert export(run) == 0 and "lacks the position of a data shard" in capsys.readouterr().err
    assert export(run, "--step", "4") == 0 and "its own step-8, unless you set" in capsys.readouterr().err


def test_export_refuses_in_one_line_and_leaves_nothing(run, capsys):
    run.train(*SAVING, *WITHOUT_PEERS, "training.steps=4")
    refusals = {
        "--dtype must be omitted": [str(run.folder), "--dtype", "float32"],
        "RUN_DIR must be a dump_folder": [str(run.checkpoint(4))],
        "--step must be one with a whole checkpoint": [str(run.folder), "--step", "3"],
    }
    for told, arguments in refusals.items():
        assert main(["export", *arguments, "--for-torchtitan"]) == 2 and told in capsys.readouterr().err
    assert not (run.folder / "checkpoint").exists()
    assert export(run) == 0
    assert export(run) == 2 and "there is one in" in capsys.readouterr().err
