"""The order of a callback's hooks, and what the run says about a callback's mistakes. Replicas are threads."""

import sys
import time
from types import SimpleNamespace

import pytest
import torch

from monarch_titan import Callback
from monarch_titan.actors.rank_runner import cause_of
from monarch_titan.config.loader import load
from monarch_titan.config.notes import callback_notes
from monarch_titan.control.events import CodeWarning, Metrics, ReplicaFailed, ReplicaFinished
from monarch_titan.errors import CallbackFailed, ConfigError, RunFailed
from monarch_titan.training.callbacks import call
from monarch_titan.training.state.erased import erased, values_of
from tests.support.threads.actions import kill
from tests.support.threads.run import CHECKPOINTS, CONFIG, SYNCHRONOUS, WITHOUT_PEERS

pytestmark = pytest.mark.slow


def chosen(callback):
    return f"monarch.callbacks=[{__name__}.{callback.__name__}]"


class Counting(Callback):
    """Counts the outer steps in a tensor, which a subclass creates."""

    def create(self):
        self.count = torch.zeros(1)

    def on_outer_step(self, outer_step):
        self.count += 1
        self.log(count=self.count)

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


class InSetup(Counting):
    def on_setup(self):
        assert self.trainer.step == 0 and self.trainer.model_parts
        self.create()


class InBegin(Counting):
    def on_begin(self):
        self.create()


class InBoth(InSetup, InBegin):
    pass


class Copying(InSetup):
    def on_begin(self):
        self.began = self.trainer.step

    def state_dict(self):
        return {"count": self.count.clone()}


class OnlyIfEmpty(Counting):
    count = None

    def on_begin(self):
        if self.count is None:
            self.create()


class Adding(InSetup):
    """Changes its state at each start, but loses nothing."""

    starts = 0
    steps = ()

    def on_begin(self):
        self.count = self.count.double()
        self.starts += 1
        self.steps += (self.trainer.step,)

    def state_dict(self):
        return {"count": self.count, "starts": self.starts, "steps": self.steps, "now": time.perf_counter_ns()}

    def load_state_dict(self, state):
        self.count, self.starts, self.steps, _ = state.values()


class AppliesLater(Counting):
    count = torch.zeros(1)
    loaded = None

    def on_begin(self):
        self.count = torch.zeros(1) if self.loaded is None else self.loaded

    def load_state_dict(self, state):
        self.loaded = state["count"]

    on_heal = on_begin


class NewObject(Counting):
    def on_begin(self):
        self.count = SimpleNamespace(best=9.0)

    def on_outer_step(self, outer_step):
        self.count.best = 1.0


class EmptyList(Counting):
    def on_begin(self):
        self.count = []

    def on_outer_step(self, outer_step):
        self.count.append(0.5)


class Zero(Counting):
    def on_begin(self):
        self.count = 0


class InPlace(InSetup):
    def on_begin(self):
        self.count.zero_()


class Registering(Callback):
    def on_setup(self):
        self.state = self.trainer.checkpointer.states["mine"] = {"count": torch.zeros(1)}

    def on_outer_step(self, outer_step):
        self.state["count"] += 1
        self.log(count=self.state["count"])


class RegisteringLate(Registering):
    on_begin = Registering.on_setup

    def on_setup(self):
        pass


def last_counts(run):
    return {event.replica: event.values["count"] for event in run.events(Metrics)}


@pytest.mark.parametrize(
    "callback", [InSetup, Copying, OnlyIfEmpty, Adding, AppliesLater, Registering, RegisteringLate]
)
def test_state_survives_a_kill_and_a_resume_without_a_warning(run, callback):
    run.before(step=6, replica=1, do=kill)
    run.train(CHECKPOINTS, chosen(callback))
    assert not run.events(CodeWarning)
    run.train(CHECKPOINTS, chosen(callback), "training.steps=12")
    assert last_counts(run) == {0: 3, 1: 3}
    assert not run.events(CodeWarning)


def test_callback_that_registers_a_state_can_be_added_to_a_run(run):
    run.train(CHECKPOINTS)
    run.train(CHECKPOINTS, chosen(Registering), "training.steps=12")
    assert last_counts(run) == {0: 1, 1: 1}


@pytest.mark.parametrize("callback", [InBegin, InBoth, EmptyList, NewObject, Zero, InPlace])
def test_state_that_on_begin_erases_is_named_once_it_has_been_loaded(run, callback):
    run.train(CHECKPOINTS, chosen(callback), "training.steps=4")
    assert not run.events(CodeWarning)
    run.train(CHECKPOINTS, chosen(callback))
    (reason,) = set(run.events(CodeWarning, "reason"))
    assert f"{callback.__name__}.on_begin replaces ['count']" in reason and "on_setup" in reason


def cycle():
    parent = {"children": []}
    parent["children"] += [SimpleNamespace(parent=parent, number=number) for number in range(1000)]
    return parent


@pytest.mark.parametrize("make", [cycle, lambda: set(range(10**5)), lambda: list(range(10**5))])
def test_large_or_cyclic_state_has_few_values_that_show_its_loss(make):
    loaded = values_of({"state": make()})
    assert 0 < len(loaded) <= 200
    assert not erased(loaded, loaded, values_of({"state": make()}))
    assert erased(loaded, loaded, values_of({"state": type(make())()}))


class Leave(Callback):
    def on_step(self):
        if self.trainer.step == 3:
            sys.exit(0)


@pytest.mark.parametrize(("options", "last"), [((), 4), ((SYNCHRONOUS,), 4), (WITHOUT_PEERS, 3)])
def test_exit_without_an_error_ends_the_run_with_a_checkpoint(run, options, last):
    run.train(CHECKPOINTS, chosen(Leave), *options)
    assert set(run.events(ReplicaFinished, "step")) == {last} and not run.events(ReplicaFailed)
    assert run.checkpoint(last).is_dir()


class Texts(Callback):
    def on_step(self):
        self.log(sample="Once upon a time", score=0.5)


def test_value_that_is_no_number_is_named_once(run):
    run.train(*WITHOUT_PEERS, chosen(Texts))
    (reason,) = run.events(CodeWarning, "reason")
    assert '"sample" is a str' in reason
    assert run.events(Metrics, "values") == 8 * [{"score": 0.5}]


class Habit(Callback):
    def on_step(self):
        self.on_own_event()

    def on_own_event(self):
        torch.zeros(2).view(3)

    def on_step_end(self):
        super().on_step_end()


def test_method_that_nobody_calls_is_named():
    (note,) = callback_notes(load(CONFIG, chosen(Habit)))
    assert note.startswith("Habit.on_step_end is never called") and "on_setup, on_begin, on_step," in note


def test_error_names_the_users_line_and_the_log_ends_with_its_traceback(capsys):
    place = f"(test_callbacks.py:{Habit.on_own_event.__code__.co_firstlineno + 1})"
    with pytest.raises(CallbackFailed) as wrapped:
        call({"mine.Habit": Habit()}, "on_step")
    text = cause_of(wrapped.value).text
    assert text.startswith("mine.Habit.on_step raised RuntimeError: shape") and text.endswith(place)
    assert "view(3)" in "".join(capsys.readouterr().err.splitlines()[-4:])
    assert cause_of(wrapped.value.__cause__).text.endswith(place), "as from a trainer or a loss"


class AddsModule(Callback):
    def on_setup(self):
        self.trainer.model_parts[0].value = torch.nn.Linear(1, 1).requires_grad_(False)
        torch.nn.init.ones_(self.trainer.model_parts[0].value.weight)


class AddsNothing(Callback):
    def on_setup(self):
        pass


@pytest.mark.parametrize("is_resumed", [True, False], ids=["resume", "initial weights"])
def test_ranks_drop_no_weight_that_a_callback_has_added_before(run, is_resumed):
    job = [CHECKPOINTS, *WITHOUT_PEERS, "training.steps=4"]
    run.train(*job, chosen(AddsModule))
    job[-1] = "training.steps=8"
    if not is_resumed:
        job.append(f"checkpoint.initial_load_path='{run.checkpoint(4)}'")
        run.folder = run.folder.with_name("second")
    with pytest.raises(RunFailed, match=r"the model has no place for value\.bias of"):
        run.train(*job, chosen(AddsNothing), survives=ConfigError)
    run.train(*job, chosen(AddsModule))
    assert run.replicas[0].trainer.step == 8
