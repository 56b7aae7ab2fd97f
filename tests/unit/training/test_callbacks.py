"""The order of a callback's hooks, and what the run says about a callback's mistakes. Replicas are threads."""

import sys

import pytest
import torch

from monarch_titan import Callback
from monarch_titan.control.events import CodeWarning, Metrics, ReplicaFailed, ReplicaFinished
from monarch_titan.errors import CallbackFailed, ConfigError, RunFailed
from monarch_titan.quorum.replica_comparison import StateDamaged
from monarch_titan.replica.rank_runner import cause_of
from monarch_titan.training.callbacks import call, unknown_hooks
from monarch_titan.training.recovery.loaded_state import loading_again
from monarch_titan.training.trainer import rank_of
from tests.support.threads.actions import kill, kill_for, scale_second_moments, scale_weights, wait_until
from tests.support.threads.reference import Reference
from tests.support.threads.run import CHECKPOINTS, COPIES, SYNCHRONOUS, WITHOUT_PEERS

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


class Halving(InSetup):
    def on_begin(self):
        self.count = self.count * 0.5


class AppliesLater(Counting):
    count = torch.zeros(1)
    loaded = None

    def on_begin(self):
        self.count = torch.zeros(1) if self.loaded is None else self.loaded

    def load_state_dict(self, state):
        self.loaded = state["count"]

    on_heal = on_begin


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


class CopiesInto(InBegin):
    def load_state_dict(self, state):
        self.count.copy_(state["count"])


class CopiesIfThere(InBegin):
    def load_state_dict(self, state):
        if hasattr(self, "count"):
            self.count.copy_(state["count"])


class RegisteringAndClearing(Registering):
    def on_begin(self):
        self.state["count"].zero_()


def last_counts(run):
    return {event.replica: event.values["count"] for event in run.events(Metrics)}


@pytest.mark.parametrize(
    "callback",
    [
        *(InSetup, Copying, OnlyIfEmpty, Halving, AppliesLater, Registering, RegisteringLate),
        *(InBegin, InBoth, InPlace, Zero, CopiesInto, CopiesIfThere, RegisteringAndClearing),
    ],
)
@pytest.mark.last_case_in_ci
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


def only_callback(run, replica=0):
    (callback,) = rank_of(run.replicas[replica].trainer).callbacks._callbacks.values()
    return callback


class UsedUp(Callback):
    def on_begin(self):
        self.reset()
        self.total = torch.zeros(1)

    def reset(self):
        self.left, self.todo, self.hits = 1, [1, 2], [0] * 200

    def on_step(self):
        self.left, self.todo = 0, []
        self.hits[150] += 1

    def state_dict(self):
        return {"left": self.left, "todo": self.todo, "hits": self.hits}

    def load_state_dict(self, state):
        self.left, self.todo, self.hits = state.values()


def test_state_is_as_it_was_saved_after_on_begin(run, monkeypatch):
    run.train(CHECKPOINTS, chosen(UsedUp), "training.steps=4")
    monkeypatch.setattr(UsedUp, "on_step", lambda self: None)
    run.train(CHECKPOINTS, chosen(UsedUp))
    assert only_callback(run).state_dict() == {"left": 0, "todo": [], "hits": [0] * 150 + [4] + [0] * 49}


def test_tensor_stays_on_the_device_to_which_on_begin_has_moved_it():
    callback = Callback()
    callback.load_state_dict = vars(callback).update
    with loading_again(
        callback, lambda: {"one": torch.ones(2), "many": {"a": [torch.ones(3)]}, "other": torch.ones(1)}
    ):
        callback.one = torch.zeros(1, device="meta")
        callback.many = {"a": [torch.zeros(1, device="meta")]}
    tensors = callback.one, callback.many["a"][0], callback.other
    assert [(each.device.type, len(each)) for each in tensors] == [("meta", 2), ("meta", 3), ("cpu", 1)]


class Numbers(Callback):
    def on_setup(self):
        self.seen = []

    def on_step(self):
        self.seen.append(self.trainer.step)

    def on_outer_step(self, outer_step):
        self.seen.append(f"outer {outer_step}")

    def state_dict(self):
        return {"seen": list(self.seen)}

    def load_state_dict(self, state):
        self.seen = state["seen"]


@pytest.mark.parametrize("options", [(), (COPIES,), (COPIES, "monarch.num_replicas=3")], ids=str)
@pytest.mark.parametrize("action", [kill, kill_for(1)], ids=["short", "long"])
@pytest.mark.parametrize("step", [2, 5, 6, 8, 12])
@pytest.mark.last_case_in_ci
def test_restarted_replica_sees_each_number_once(run, step, action, options):
    run.before(step=step, replica=1, do=kill if step == 12 else action)
    run.train(chosen(Numbers), "training.steps=12", *options)
    expected = [each for outer in (1, 2, 3) for each in (*range(4 * outer - 3, 4 * outer + 1), f"outer {outer}")]
    assert [only_callback(run, replica).seen for replica in (0, 1)] == [expected] * 2


def test_replica_without_fault_tolerance_calls_on_outer_step_and_trains_as_without_it(run):
    run.before(step=5, replica=0, do=kill)
    run.before(step=6, replica=0, do=run.stop)
    for _ in range(2):
        run.train(CHECKPOINTS, COPIES, *WITHOUT_PEERS, chosen(Numbers), "training.steps=10")
    assert only_callback(run).seen == [1, 2, 3, 4, "outer 1", 5, 6, 7, 8, "outer 2", 9, 10, "outer 3"]
    run.assert_weights(Reference(1).synchronous_steps(10))


class ReadsActivations(Numbers):
    def on_setup(self):
        super().on_setup()
        self.outputs = []
        self.trainer.model_parts[0].register_forward_hook(lambda *_: self.outputs.append(1))

    def on_step(self):
        self.outputs.pop()
        super().on_step()


@pytest.mark.parametrize("options", [(), (COPIES,)], ids=str)
@pytest.mark.parametrize("step", [5, 6, 7])
@pytest.mark.last_case_in_ci
def test_hook_that_needs_a_forward_pass_fails_no_replica_that_skips_steps(run, step, options):
    run.before(step=step, replica=1, do=kill_for(1))
    run.train(chosen(ReadsActivations), "training.steps=24", *options)
    assert len(run.events(ReplicaFailed)) == 1 and run.commits("weight", replica=1)[-2:] == [1, 1]
    assert only_callback(run).seen == only_callback(run, 1).seen and not run.events(CodeWarning)


def test_replica_that_is_behind_at_a_stop_sees_the_numbers_that_it_skips(run):
    run.before(step=5, replica=1, do=wait_until(lambda: run.replicas[1].context.save_now))
    run.before(step=7, replica=0, do=run.stop)
    run.train(CHECKPOINTS, chosen(Numbers))
    assert only_callback(run, 1).seen == [1, 2, 3, 4, "outer 1", 5, 6, 7, "outer 2"]
    assert len(run.inputs) == 7 + 5


def test_undone_window_repeats_no_number(run):
    for replica in (0, 1):
        run.before(step=6, replica=replica, do=scale_second_moments())
    run.train(chosen(Numbers))
    assert len(run.inputs) == 2 * 12
    assert [each for each in only_callback(run).seen if isinstance(each, int)] == [*range(1, 9)]


class LargestWeight(Callback):
    largest = 0.0

    def on_step(self):
        self.largest = max(self.largest, self.trainer.model_parts[0].head.abs().max().item())

    def state_dict(self):
        return {"largest": self.largest}

    def load_state_dict(self, state):
        self.largest = state["largest"]


def test_wrong_weights_of_all_replicas_do_not_stay_in_a_callbacks_state(run):
    for replica in (0, 1):
        run.before(step=6, replica=replica, do=scale_weights())
    run.train(chosen(LargestWeight), "checkpoint.enable=true", "checkpoint.interval=4", survives=StateDamaged)
    assert 0 < only_callback(run).largest < 10


class Ramp(Callback):
    def on_step(self):
        self.trainer.gradient_accumulation_steps = 1 + self.trainer.step // 4


def test_fixed_global_batch_follows_a_callbacks_gradient_accumulation(run):
    run.train(chosen(Ramp), "monarch.global_batch=fixed")
    assert len(run.inputs) == 2 * (4 * 1 + 4 * 2)


class FailsAtTheEnd(Callback):
    def on_end(self):
        raise OSError("the upload has failed")


def test_run_fails_if_no_replica_has_got_past_on_end(run):
    with pytest.raises(RunFailed, match="the upload has failed"):
        run.train(CHECKPOINTS, chosen(FailsAtTheEnd), "monarch.recovery.max_failures=2", survives=CallbackFailed)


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


class Hooks(Callback):
    def on_setup(self):
        self.hooks = [lambda *_: self.on_forward(), getattr(self, "on_backward")]  # noqa: B009
        self.hooks += [getattr(self, f"on_{phase}") for phase in ("warm_up",)]

    def on_warm_up(self):
        pass

    def on_forward(self):
        pass

    def on_backward(self):
        pass


def test_method_that_nobody_calls_is_refused(run):
    with pytest.raises(ConfigError, match=r"nothing calls Habit\.on_step_end: .*on_setup, on_begin, on_step,"):
        run.train(chosen(Habit))
    assert not run.replicas
    run.train(chosen(Hooks))


def test_method_that_the_users_trainer_calls_is_accepted():
    class Caller:
        def train_step(self):
            self.habit.on_step_end()

    assert unknown_hooks(Habit, []) == ["on_step_end"]
    assert unknown_hooks(Habit, [Caller]) == []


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
@pytest.mark.last_case_in_ci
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
