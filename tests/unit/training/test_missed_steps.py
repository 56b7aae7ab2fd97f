"""A run that succeeds has trained its planned batches, and its rate has followed them. Replicas are threads."""

import itertools

import pytest

from monarch_titan import Callback
from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.checkpoints.folder.step_files import read_options
from monarch_titan.control.events import CheckpointSaved, ReplicaFinished
from monarch_titan.errors import RunFailed
from monarch_titan.plugin.finished import AlreadyFinished
from monarch_titan.training.trainer import MonarchTrainer, rank_of
from tests.support.threads.actions import kill, kill_for, scale_weights
from tests.support.threads.run import ALONE, CHECKPOINTS, SYNCHRONOUS
from tests.support.titan import GENERATOR, core, count_step, finished_steps

pytestmark = pytest.mark.slow

STEPS = 24
JOB = "monarch.missed_steps=make_up", f"training.steps={STEPS}", CHECKPOINTS, "checkpoint.keep_latest_k=0"

METHODS = {
    "default": (),
    "synchronous": (SYNCHRONOUS,),
    "delay": ("fault_tolerance.num_fragments=2", "fault_tolerance.fragment_sync_delay=1"),
    "fixed": ("monarch.global_batch=fixed",),
}


def batches(run):
    return sum(run.commits("seen_batches")[-1])


def last_step(run):
    (step,) = set(run.events(ReplicaFinished, "step"))
    return step


def saved_steps(run):
    return run.events(CheckpointSaved, "step", replica=0)


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(("step", "action"), [(6, kill), (2, kill_for(3)), (23, kill_for(1))], ids=["6", "2", "23"])
@pytest.mark.last_case_in_ci
def test_run_ends_at_its_last_step_with_all_batches(run, method, step, action):
    run.before(step=step, replica=1, do=action)
    run.train(*JOB, *METHODS[method], "checkpoint.interval=4")
    assert last_step(run) == STEPS and 2 * STEPS <= batches(run) <= 2 * (STEPS + 4)
    assert saved_steps(run) == [*range(4, STEPS + 1, 4)]


def test_drop_ends_on_time(run):
    run.before(step=2, replica=1, do=kill_for(3))
    run.train(*JOB, "monarch.missed_steps=drop")
    assert len(run.commits()) == STEPS // 4 and batches(run) <= 2 * STEPS - 12


class Records(Callback):
    """Has the step and the rate of each update in its state, and counts its calls."""

    def on_setup(self):
        self.updates = []
        self.steps = []
        self.trainer.optimizers.optimizers[0].register_step_pre_hook(self.note)

    def note(self, optimizer, *_):
        self.updates.append((self.trainer.step, float(optimizer.param_groups[0]["lr"])))

    def on_step(self):
        self.steps.append(self.trainer.step)


RECORDS = f"monarch.callbacks=[{__name__}.Records]"
DECAY = f"lr_scheduler.total_steps={STEPS}", "lr_scheduler.decay_ratio=1.0"


@pytest.mark.parametrize("method", ["default", "synchronous"])
@pytest.mark.last_case_in_ci
def test_callback_sees_each_update_and_no_number_twice(run, method):
    run.before(step=2, replica=1, do=kill_for(3))
    run.train(*JOB, *DECAY, *METHODS[method], RECORDS, "checkpoint.interval=4")
    (callback,) = rank_of(run.replicas[0].trainer).callbacks._callbacks.values()
    steps, rates = zip(*callback.updates, strict=True)
    assert callback.steps == list(steps) == [*range(1, last_step(run) + 1)] and last_step(run) > STEPS
    assert batches(run) >= 2 * STEPS and len(set(rates)) == STEPS and rates[-1] == min(rates) > 0
    assert STEPS not in saved_steps(run) and saved_steps(run)[-1] == last_step(run)


class Logs(Callback):
    def on_setup(self):
        self.steps = []

    def on_log(self, metrics):
        self.steps.append(self.trainer.step)


def test_callback_without_on_step_keeps_the_last_step_and_logs_each_number_once(run):
    run.before(step=2, replica=1, do=kill_for(3))
    run.train(*JOB, f"monarch.callbacks=[{__name__}.Logs]", "metrics.log_freq=1")
    (callback,) = rank_of(run.replicas[0].trainer).callbacks._callbacks.values()
    assert callback.steps == [*range(1, STEPS + 1)] and batches(run) >= 2 * STEPS


def loop_over(numbers):
    class Loop(MonarchTrainer):
        def train(self):
            core(self).checkpointer.load()
            batches = getattr(self, GENERATOR)(self.dataloader)
            for _ in numbers(self):
                count_step(self)
                self.train_step(batches)
                core(self).checkpointer.save(step := finished_steps(self), last_step=step == STEPS)

    return Loop


def test_loop_that_asks_but_has_its_own_end_fails_until_that_is_removed(run, monkeypatch):
    def steps(trainer):
        return iter(trainer.should_continue_training, False)

    def limited(trainer):
        return itertools.takewhile(lambda _: finished_steps(trainer) < STEPS, steps(trainer))

    monkeypatch.setattr(MonarchTrainer.Config, "_owner", loop_over(limited))
    run.before(step=2, replica=1, do=kill_for(3))
    with pytest.raises(RunFailed, match=r"Loop.train has returned before step .*have saved step"):
        run.train(*JOB)
    monkeypatch.setattr(MonarchTrainer.Config, "_owner", loop_over(steps))
    run.train(*JOB)
    assert batches(run) >= 2 * STEPS and STEPS not in saved_steps(run)


def test_run_with_added_steps_is_finished_and_can_be_extended(run):
    run.marks_success = True
    run.before(step=2, replica=1, do=kill_for(3))
    run.train(*JOB, RECORDS)
    added = last_step(run) - STEPS
    assert RunRecord.of(read_options(run.checkpoint(last_step(run)))).make_up.added == added > 0
    with pytest.raises(AlreadyFinished, match=f"has already trained its {STEPS} steps"):
        run.train(*JOB, RECORDS)
    run.train(*JOB, f"training.steps={STEPS + 8}")
    assert last_step(run) == STEPS + 8 + added and batches(run) >= 2 * (STEPS + 8)


@pytest.mark.parametrize("options", [(), (SYNCHRONOUS,), (RECORDS,)], ids=["default", "synchronous", "callback"])
@pytest.mark.last_case_in_ci
def test_stop_at_the_last_step_leaves_no_checkpoint_that_looks_finished(run, options):
    run.before(step=23, replica=1, do=kill_for(2) if SYNCHRONOUS in options else kill)
    run.before(step=STEPS, replica=0, do=run.stop)
    run.train(*JOB, *options)
    assert STEPS not in saved_steps(run) or batches(run) >= 2 * STEPS
    run.train(*JOB, *options)
    assert sum(rank_of(run.replicas[0].trainer).loop.data.committed_batches) >= 2 * STEPS


def test_scale_changes_the_plan(run):
    def scale(replica):
        replica.cluster.in_controller(lambda: replica.cluster.controller.scale(1, "the test"))

    run.before(step=6, replica=0, do=scale)
    run.train(*JOB)
    assert len(run.commits()) == STEPS // 4 and batches(run) < 2 * STEPS


def test_run_fails_if_nobody_trains_its_last_window(run):
    def spoil_each_window(replica):
        def spoil(*_):
            if replica.step == STEPS:
                scale_weights()(replica)

        replica.model.register_forward_pre_hook(spoil)

    for replica in (0, 1):
        run.before(step=STEPS - 1, replica=replica, do=spoil_each_window)
    with pytest.raises(RunFailed, match="no replica has trained the last steps in three tries"):
        run.train(*JOB, "monarch.recovery.outliers=skip")
    assert STEPS not in saved_steps(run)


@pytest.mark.parametrize("method", ["default", "synchronous"])
@pytest.mark.last_case_in_ci
def test_added_replica_trains_from_its_first_step(run, method):
    options = *JOB, *METHODS[method], "monarch.max_replicas=2", "fault_tolerance.enable=true"
    run.train(*options, ALONE, "training.steps=60")
    run.train(*options, "training.steps=68")
    assert set(run.commits("weight", "made_up", replica=1)) == {(1, 0)} and batches(run) == 60 + 2 * 8
