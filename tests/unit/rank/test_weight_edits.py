"""An edit of the weights by a user's code stays as it was made. Replicas are threads."""

import itertools

import pytest
import torch

from monarch_titan import Callback, shared_seed
from monarch_titan.control.events import OutlierFound, ReplicaFailed
from monarch_titan.rank.weight_edits import WeightEdits
from monarch_titan.training.trainer import MonarchTrainer
from tests.support.threads import model
from tests.support.threads.actions import kill, kill_for, lose_sum, scale_second_moments
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, COPIES

pytestmark = pytest.mark.slow

UNUSED = 200
"""A token that no batch has, so only the weight decay moves its row."""

LONG = "training.steps=20"


class Zero(Callback):
    """Sets a row to 0, once."""

    def __init__(self, hook="on_step", at=6):
        self.moment = hook, at

    def edit(self, *moment):
        if moment == self.moment:
            self.trainer.model_parts[0].embedding.data[UNUSED] = 0

    def on_begin(self):
        self.edit("on_begin", self.trainer.step)

    def on_step(self):
        self.edit("on_step", self.trainer.step)

    def on_outer_step(self, outer_step):
        self.edit("on_outer_step", outer_step)

    def on_log(self, metrics):
        self.edit("on_log", self.trainer.step)


def zero(hook="on_step", at=6):
    return f"monarch.callbacks=[{__name__}.Zero]", f"monarch.callback_options.Zero={{hook:{hook},at:{at}}}"


def assert_zero(run):
    assert [each.model.embedding[UNUSED].tolist() for each in run.replicas.values()] == [[0, 0]] * len(run.replicas)


MOMENTS = [("on_begin", 0), ("on_step", 6), ("on_step", 7), ("on_step", 8), ("on_outer_step", 2)]

OUTER = "fault_tolerance.outer_optimizer"
OPTIONS = {
    "default": (),
    "three replicas": ("monarch.num_replicas=3",),
    "fragments": ("fault_tolerance.num_fragments=2",),
    "delay": ("fault_tolerance.num_fragments=2", "fault_tolerance.fragment_sync_delay=1"),
    "host": ("fault_tolerance.outer_state=host",),
    "float8": ("float8_comm.between_replicas=true", "float8_comm.min_numel=1"),
    "small steps": (f"{OUTER}.lr=0.1",),
    "Adam": (f"{OUTER}.optimizer=torch.optim.AdamW", f"{OUTER}.lr=0.01"),
}


@pytest.mark.parametrize("moment", MOMENTS, ids=str)
@pytest.mark.parametrize("name", OPTIONS)
@pytest.mark.last_case_in_ci
def test_row_stays_at_zero(run, name, moment):
    run.train(LONG, *zero(*moment), *OPTIONS[name])
    assert_zero(run)
    assert not run.events(OutlierFound)


@pytest.mark.parametrize("options", [(), (COPIES,), (COPIES, "monarch.num_replicas=3")], ids=str)
@pytest.mark.parametrize(("step", "action"), [(5, kill), (7, kill), (8, kill), (5, kill_for(1)), (8, lose_sum)])
@pytest.mark.last_case_in_ci
def test_replica_that_fails_does_not_dilute_the_edit(run, step, action, options):
    run.before(step=step, replica=1, do=action)
    run.train(LONG, *zero(), *options)
    assert_zero(run)


class Redraws(Callback):
    def on_step(self):
        if self.trainer.step == 7:
            with shared_seed(7):
                self.drawn = self.trainer.model_parts[0].embedding.data[UNUSED].normal_().clone()
        if self.trainer.step == 8:
            torch.testing.assert_close(self.trainer.model_parts[0].embedding[UNUSED], self.drawn, atol=0, rtol=0.05)


def test_row_that_is_drawn_with_a_shared_seed_is_that_of_every_replica(run):
    run.train(f"monarch.callbacks=[{__name__}.Redraws]")
    assert not run.events(ReplicaFailed)


def own_draw(replica):
    """The largest of many random numbers is about the same in each draw, or the outlier guard would object."""
    return torch.tensor([(5.0, 5.0), (-5.0, -5.0), (5.0, -5.0)][replica])


class RedrawsAlone(Callback):
    """Stands for a generator that is not seeded."""

    def __init__(self, at=7):
        self.at = at

    def on_step(self):
        if self.trainer.step == self.at:
            self.trainer.model_parts[0].embedding.data[UNUSED] = own_draw(self.trainer.context.replica)

    def on_outer_step(self, outer_step):
        if self.at == -outer_step:
            self.trainer.model_parts[0].embedding.data[UNUSED] = own_draw(self.trainer.context.replica)


def redraw_alone(at):
    return f"monarch.callbacks=[{__name__}.RedrawsAlone]", f"monarch.callback_options.RedrawsAlone={{at:{at}}}"


def assert_one_draw(run):
    """Only the weight decay has moved the row since."""
    for replica in run.replicas.values():
        row = replica.model.embedding[UNUSED]
        assert any(torch.allclose(row, own_draw(each), rtol=0.1) for each in run.replicas), row


@pytest.mark.parametrize("name", OPTIONS)
def test_row_that_each_replica_draws_differently_is_that_of_one(run, name):
    run.train(*redraw_alone(7), "training.steps=12", *OPTIONS[name])
    assert_one_draw(run)
    assert not run.events(OutlierFound) and not run.events(ReplicaFailed)


class Masks(Callback):
    def on_step(self):
        self.trainer.model_parts[0].head.data[:, ::2] = 0


def test_mask_at_every_step_keeps_the_training_of_all_replicas(run):
    run.train(f"monarch.callbacks=[{__name__}.Masks]")
    expected = Reference()
    for last in (4, 8):
        for replica, step in itertools.product((0, 1), range(last - 3, last + 1)):
            expected.train(replica, [step])
            expected.models[replica].head.data[:, ::2] = 0
        expected.outer_step(last, edited=["head"])
    run.assert_weights(expected)


@pytest.mark.parametrize("moment", [("on_step", 6), ("on_outer_step", 1)], ids=str)
def test_edit_in_an_undone_window_is_made_again(run, moment):
    for replica in (0, 1):
        run.before(step=7, replica=replica, do=scale_second_moments())
    run.train(LONG, *zero(*moment))
    assert "window undone" in run.events(OutlierFound, "action")
    assert_zero(run)


@pytest.mark.parametrize("moment", [("on_step", 6), ("on_outer_step", 2)], ids=str)
@pytest.mark.parametrize("name", ["default", "host", "Adam"])
@pytest.mark.last_case_in_ci
def test_resume_after_an_edit_gives_the_weights_of_one_start(run, name, moment):
    options = CHECKPOINTS, *zero(*moment), *OPTIONS[name]
    run.train(*options, "training.steps=8")
    run.train(*options, LONG)
    resumed = run.replicas[0].model.state_dict()
    run.folder = run.folder.with_name("whole")
    run.train(*options, LONG)
    assert_zero(run)
    torch.testing.assert_close(resumed, run.replicas[0].model.state_dict(), atol=0, rtol=0)


def test_trainer_may_edit_too(run, monkeypatch):
    class Prunes(MonarchTrainer):
        def train_step(self, batches):
            super().train_step(batches)
            if self.step == 8:
                self.model_parts[0].embedding.data[UNUSED] = 0

    monkeypatch.setattr(MonarchTrainer.Config, "_owner", Prunes)
    run.train(LONG)
    assert_zero(run)


class Swaps(Callback):
    def on_step(self):
        head = self.trainer.model_parts[0].head.data
        trained = head.clone()
        head.zero_().copy_(trained)


def test_weights_that_a_callback_puts_back_are_not_edited(run):
    run.train(f"monarch.callbacks=[{__name__}.Swaps]")
    run.assert_weights(Reference().windows(2))


class Spoils(Callback):
    def on_step(self):
        if self.trainer.step == 14:
            self.trainer.model_parts[0].head.data[:, :16] -= 8
            self.trainer.model_parts[0].embedding.data += 3


def test_edit_that_raises_the_loss_of_the_only_replica_is_not_undone(run):
    run.train(ALONE, LONG, f"monarch.callbacks=[{__name__}.Spoils]")
    assert run.events(OutlierFound, "action") == ["trained"] and len(run.inputs) == 20


EDITS = {
    "halved": lambda weight: weight.mul_(0.5),
    "negated": lambda weight: weight[3].neg_(),
    "rows swapped": lambda weight: weight.copy_(weight.flip(0)),
    "one element": lambda weight: weight[5, 7].zero_(),
}


@pytest.mark.parametrize("name", EDITS)
def test_edit_is_seen_through_data(name):
    network = model.Bigram(model.Bigram.Config())
    network.head = torch.nn.Parameter(torch.randn(512, 512, generator=torch.Generator().manual_seed(0)))
    network.init_weights()
    edits = WeightEdits(list(network.named_parameters()))
    network.embedding.data += 1  # no user's code runs
    with edits.watching():
        EDITS[name](network.head.data)
    assert edits.names() == {"head"}
