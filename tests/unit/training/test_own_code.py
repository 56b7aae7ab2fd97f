"""Corner cases of users' loops, steps and dataloaders, with replicas as threads."""

import copy
import itertools
from dataclasses import dataclass

import pytest
import torch
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.trainer import Trainer

from monarch_titan import Callback
from monarch_titan.control.events import CodeWarning, OuterStep, ReplicaFailed, ReplicaFinished, SourceUsed
from monarch_titan.errors import ConfigError, RunFailed
from monarch_titan.titan.compat import owner
from monarch_titan.training.code_checks import NO_LOSS
from monarch_titan.training.trainer import MonarchTrainer
from tests.support.threads import model
from tests.support.threads.actions import fall_behind, kill, kill_for
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, COPIES, SYNCHRONOUS, WITHOUT_PEERS
from tests.support.titan import (
    GENERATOR,
    MINOR,
    PASSES,
    backward,
    by_release,
    core,
    count_step,
    current_step,
    finished_steps,
    microbatch,
    optim,
    update,
    with_core,
)

pytestmark = pytest.mark.slow

REQUIRED = by_release({}, {"model": model.Bigram.Config()})


@pytest.fixture
def subclass(monkeypatch):
    """Makes the run use a subclass of MonarchTrainer."""
    return lambda trainer: monkeypatch.setattr(MonarchTrainer.Config, "_owner", trainer)


def warnings(run):
    return " ".join(run.events(CodeWarning, "reason"))


def assert_refused(run, line, *options):
    """Assert that a run fails with a line, without a restart and before its first outer step."""
    with pytest.raises(RunFailed, match=line):
        run.train(*options, survives=ConfigError)
    assert not run.events(ReplicaFailed)
    assert SYNCHRONOUS in options or not run.events(OuterStep)


class DrawsFirst(MonarchTrainer):
    """It neither loads nor saves."""

    last = None
    count = count_step

    def train(self):
        batches = self.batch_generator(self.dataloader)
        while self.should_continue_training() and self.step != self.last:
            self.count()
            self.train_step(iter([next(batches)]))


def count_as_on_0_3(trainer):
    trainer.step += 1


@pytest.mark.parametrize("count", [count_step, count_as_on_0_3])
@pytest.mark.last_case_in_ci
def test_own_loop_saves_resumes_and_returns_from_a_copy_at_its_batch(run, subclass, count):
    subclass(type("Counts", (DrawsFirst,), {"count": count}))
    run.train(CHECKPOINTS, ALONE, "training.steps=4")
    for action in (fall_behind, kill):
        run.before(step=7, replica=0, do=action)
    run.train(CHECKPOINTS, ALONE, COPIES)
    run.assert_weights(Reference(1).windows(2))
    assert warnings(run) == ""
    run.train(CHECKPOINTS, ALONE)
    run.assert_weights(Reference(1).windows(2))


@pytest.mark.parametrize("options", [(), (SYNCHRONOUS,), WITHOUT_PEERS])
@pytest.mark.parametrize("last", [4, 6])
def test_loop_that_returns_early_ends_with_a_checkpoint_as_soon_as_its_peers_can(run, subclass, options, last):
    subclass(type("Early", (DrawsFirst,), {"last": last}))
    run.train(CHECKPOINTS, *options)
    trained = last + 1 if SYNCHRONOUS in options else last
    (end,) = set(run.events(ReplicaFinished, "step"))
    assert len(run.inputs) == trained * len(run.replicas)
    assert run.checkpoint(end).exists()
    if options == () and last == 4:  # an empty step carries the request
        expected = Reference().windows()
        expected.step = 5
        run.assert_weights(expected)
    assert warnings(run) == ""


class FreezesAfterLoad(DrawsFirst):
    def train(self):
        self.checkpointer.load()
        self.model_parts[0].embedding.requires_grad_(False)
        super().train()


@pytest.mark.parametrize("options", [(), (SYNCHRONOUS,)])
def test_what_a_loop_freezes_after_its_load_stays_frozen_through_a_healing(run, subclass, options):
    subclass(FreezesAfterLoad)
    run.before(step=3, replica=0, do=kill_for(1))
    run.train(CHECKPOINTS, "training.steps=16", *options)
    assert len(run.events(ReplicaFailed)) == 1
    assert torch.equal(run.replicas[0].model.embedding, Reference().weights["embedding"])


class Logs(Callback):
    def on_step(self):
        self.log(answer=42)


def test_metrics_of_a_callback_reach_the_log_of_a_subclass(run, subclass):
    seen = []
    subclass(type("Tracks", (MonarchTrainer,), {"log": lambda _, **values: seen.append(values)}))
    run.train(ALONE, "training.steps=4", f"monarch.callbacks=[{__name__}.Logs]")
    assert seen == [{"answer": 42}] * 4


class NeverAsks(MonarchTrainer):
    def train(self):
        batches = self.batch_generator(self.dataloader)
        for _ in range(self.config.training.steps):
            count_step(self)
            self.train_step(batches)


@pytest.mark.parametrize("options", [(), (SYNCHRONOUS,), (ALONE, "monarch.max_replicas=2")], ids=str)
def test_loop_that_never_asks_is_refused_if_the_run_can_have_several_replicas(run, subclass, options):
    subclass(NeverAsks)
    assert_refused(run, r"NeverAsks.train must loop while self.should_continue_training\(\)", *options)


def test_loop_that_never_asks_trains_one_replica_through_a_kill(run, subclass):
    subclass(NeverAsks)
    run.before(step=6, replica=0, do=kill)
    run.train(CHECKPOINTS, COPIES, *WITHOUT_PEERS)
    run.assert_weights(Reference(1).synchronous_steps(8))


def test_iterator_that_a_step_passes_on_is_the_one_that_is_trained(run, subclass):
    class Skips(MonarchTrainer):
        def train_step(self, batches):
            super().train_step(itertools.islice(batches, 1, None))

    subclass(Skips)
    run.train(ALONE, "training.steps=2")
    assert run.inputs == [model.batch(0, number)[0][0].tolist() for number in (1, 3)]


def around_passes(function, base=MonarchTrainer):
    """Return a trainer whose passes are ``function(its core, the inherited passes)``."""

    def passes(self, **keywords):
        return function(self, lambda: getattr(super(mixin, self), PASSES)(**keywords))

    mixin = type("OwnPasses", (), {PASSES: passes})
    return type("OwnPasses", (with_core(mixin), base), {})


class OwnPass(MonarchTrainer):
    if MINOR == 3:

        def forward_backward_step(self, **keywords):
            return Trainer.forward_backward_step(self, **keywords)


class Silent(MonarchTrainer):
    def train_step(self, batches):
        next(batches)


def test_step_without_a_loss_gets_one_notice_in_the_first_window(run, subclass):
    subclass(Silent)
    run.train("training.steps=4")
    assert run.events(CodeWarning, "reason") == [f"Silent.train_step {NO_LOSS}"]


@pytest.mark.parametrize(("shard", "moves"), [(None, True), (0, False), (0, True)], ids=["own", "constant", "same"])
def test_step_with_its_own_data_is_refused_only_if_the_replicas_have_the_same(run, subclass, shard, moves):
    class OtherData(MonarchTrainer):
        def train_step(self, batches):
            tokens, labels = model.batch(self.context.replica if shard is None else shard, self.step * moves)
            super().train_step(self.batch_generator([microbatch(tokens[0], labels[0])]))

    subclass(OtherData)
    if shard == 0 and moves:
        assert_refused(
            run,
            "OtherData.train_step gives several replicas the same",
            "fault_tolerance.sync_steps=80",
            "training.steps=80",
        )
    else:
        run.train()
        assert warnings(run) == ""


class OwnUpdate(MonarchTrainer):
    def train_step(self, batches):
        self.optimizers.zero_grad()
        loss = backward(self, next(batches))
        self.after_backward()
        update(self, loss)

    def after_backward(self):
        pass


class Clips(OwnUpdate):
    def after_backward(self):
        torch.nn.utils.clip_grad_norm_(self.model_parts[0].parameters(), 1.0)


@pytest.mark.parametrize("trainer", [Clips, pytest.param(OwnPass, marks=pytest.mark.until(3, "it has that method"))])
def test_own_passes_that_clip_before_the_average_are_refused(run, subclass, trainer):
    subclass(trainer)
    assert_refused(run, "clips gradients before the all-reduce", SYNCHRONOUS)
    run.train(SYNCHRONOUS, ALONE)


def test_own_passes_that_do_not_clip_are_averaged(run, subclass):
    subclass(OwnUpdate)
    run.train(SYNCHRONOUS)
    assert torch.equal(run.replicas[0].model.head, run.replicas[1].model.head)


class Second(MonarchTrainer):
    registers = "never"

    def __init__(self, config):
        super().__init__(config)
        self.second = torch.optim.SGD([self.model_parts[0].head], lr=0.01, momentum=0.9)
        self.register("at the start")

    def register(self, moment):
        if moment == self.registers:
            self.checkpointer.states["second"] = self.second

    def train_step(self, batches):
        self.register("in a step")
        super().train_step(batches)
        self.model_parts[0].head.grad = torch.ones_like(self.model_parts[0].head)
        self.second.step()


@pytest.mark.parametrize(
    ("registers", "line"),
    [("never", "steps an optimizer whose state a failure would lose"), ("in a step", "adds second to checkpointer")],
)
def test_second_optimizer_that_a_failure_would_lose_is_refused(run, subclass, registers, line):
    subclass(type("Second", (Second,), {"registers": registers}))
    assert_refused(run, line, CHECKPOINTS)


TwoPasses = around_passes(lambda _, passes: (passes(), passes())[1])


class Sometimes(MonarchTrainer):
    def train_step(self, batches):
        if self.step > 1:
            super().train_step(batches)


@pytest.mark.parametrize(
    ("trainer", "line"),
    [
        pytest.param(
            TwoPasses,
            "must compute the gradients once",
            marks=pytest.mark.until(3, "later releases sum the gradients before the update"),
        ),
        (Silent, "must compute the gradients once"),
        (Sometimes, "must"),
    ],
)
def test_step_that_would_leave_synchronous_replicas_apart_ends_the_run(run, subclass, trainer, line):
    subclass(trainer)
    with pytest.raises(RunFailed, match=f"train_step {line}"):
        run.train(SYNCHRONOUS, survives=ConfigError)


@pytest.mark.since(4, "0.3 sums the gradients after each call of its passes, and so refuses a second one")
def test_engine_that_repeats_its_passes_trains_the_last_gradients_of_all_replicas(run, subclass):
    subclass(TwoPasses)
    run.train(SYNCHRONOUS)
    run.assert_weights(Reference().synchronous_steps(8))


@pytest.mark.parametrize("accumulation", [1, 2])
@pytest.mark.parametrize("position", [lambda saved: 0, lambda saved: saved + 9], ids=["ignored", "prefetched"])
def test_dataloader_that_resumes_elsewhere_is_refused_before_any_failure(run, monkeypatch, position, accumulation):
    load = model.NumberedBatches.load_state_dict
    monkeypatch.setattr(
        model.NumberedBatches, "load_state_dict", lambda loader, state: load(loader, {"next": position(state["next"])})
    )
    with pytest.raises(RunFailed, match=r"NumberedBatches\.load_state_dict does not return to the batch after"):
        run.train("training.steps=16", f"training.global_batch_size={accumulation}", survives=ConfigError)
    assert not run.events(ReplicaFailed)


@pytest.mark.parametrize("options", [(), WITHOUT_PEERS])
def test_dataloader_without_a_position_is_refused(run, monkeypatch, options):
    monkeypatch.setattr(model.NumberedBatches, "state_dict", lambda _: {})
    assert_refused(run, "NumberedBatches.state_dict does not change from batch to batch", *options)


@pytest.mark.parametrize("number", [lambda: 0, lambda: int(torch.randint(10**6, ()))], ids=["constant", "random"])
def test_constant_or_random_data_needs_no_position(run, monkeypatch, number):
    batch = model.batch
    monkeypatch.setattr(model, "batch", lambda *_: batch(0, number()))
    monkeypatch.setattr(model.NumberedBatches, "state_dict", lambda _: {})
    run.train()
    assert warnings(run) == ""


def test_based_on_keeps_both_trainers_and_their_fields():
    class Plain(Trainer):
        @dataclass(kw_only=True, slots=True)
        class Config(Trainer.Config):
            beta: float = 0.1

    class Ours(MonarchTrainer):
        @dataclass(kw_only=True, slots=True)
        class Config(MonarchTrainer.Config):
            hours: float = 1.0

    assert issubclass(owner(type(MonarchTrainer.Config.based_on(Plain.Config(**REQUIRED)))), Plain)
    assert type(MonarchTrainer.Config.based_on(Ours.Config(**REQUIRED))) is Ours.Config
    both = Ours.Config.based_on(Plain.Config(beta=0.5, **REQUIRED), hours=2.0)
    assert (both.beta, both.hours) == (0.5, 2.0)
    assert {Plain, Ours} < set(owner(type(both)).__mro__)


def other_loader(trainer):
    """Return a dataloader with the batches of shard 1, for a single replica."""
    return trainer.config.dataloader.build(dp_world_size=2, dp_rank=1)


class Curriculum(MonarchTrainer):
    def train_step(self, batches):
        if self.step == 12:
            self.dataloader = other_loader(self)
            batches = self.batch_generator(self.dataloader)
        super().train_step(batches)


def test_dataloader_may_be_replaced_without_fault_tolerance(run, subclass):
    subclass(Curriculum)
    run.train(CHECKPOINTS, *WITHOUT_PEERS, "training.steps=16")
    assert run.inputs[10:12] == [model.batch(*each)[0][0].tolist() for each in ((0, 10), (1, 0))]


def test_dataloader_that_is_replaced_during_training_ends_the_run_with_a_checkpoint(run, subclass):
    subclass(Curriculum)
    with pytest.raises(RunFailed, match=r"self\.dataloader was replaced.*the run has saved step") as failure:
        run.train(CHECKPOINTS, ALONE, "training.steps=90")
    assert run.checkpoint(str(failure.value).split()[-1]).is_dir() and len(run.inputs) < 90


@pytest.mark.parametrize("is_finite", [True, False])
def test_wrapper_that_a_peer_would_lack_for_finite_data_is_refused(run, subclass, is_finite):
    class Wraps(MonarchTrainer):
        def __init__(self, config):
            super().__init__(config)
            self.dataloader = copy.copy(self.dataloader)

    subclass(Wraps)
    if is_finite:
        assert_refused(run, "without your wrapper", "dataloader.infinite=false", "dataloader.lengths=[4,4]")
    else:
        run.train()


class Peeks(MonarchTrainer):
    def train(self):
        next(self.batch_generator(self.dataloader))
        super().train()


class DrawsThenLoads(DrawsFirst):
    def train(self):
        next(self.batch_generator(self.dataloader))
        self.checkpointer.load()
        super().train()


@pytest.mark.parametrize("trainer", [Peeks, DrawsThenLoads])
@pytest.mark.last_case_in_ci
def test_batch_that_is_drawn_before_the_load_does_not_lose_the_initial_weights(run, subclass, trainer):
    run.train(CHECKPOINTS, ALONE, "training.steps=4")
    trained = run.replicas[0].model.head
    initial = f"checkpoint.initial_load_path='{run.checkpoint(4)}'"
    run.folder = run.folder.with_name("tuned")
    subclass(trainer)
    run.before(step=1, replica=0, do=lambda replica: torch.testing.assert_close(replica.model.head, trained))
    run.train(CHECKPOINTS, ALONE, initial, "training.steps=1")
    assert warnings(run) == ""


def test_load_during_training_ends_the_run(run, subclass):
    class GoesBack(MonarchTrainer):
        def train_step(self, batches):
            super().train_step(batches)
            if self.step == 5:
                self.checkpointer.load()

    subclass(GoesBack)
    with pytest.raises(RunFailed, match=r"checkpointer\.load cannot go back.*have saved step"):
        run.train(CHECKPOINTS, "training.steps=90")


def test_second_call_of_train_ends_the_run_instead_of_hanging(run, subclass):
    class Phases(MonarchTrainer):
        def train(self):
            super().train()
            self.config.training.steps += 4
            super().train()

    subclass(Phases)
    with pytest.raises(RunFailed, match="train must run its loop once"):
        run.train("training.steps=4", survives=ConfigError)


def test_users_own_load_decides_about_the_initial_weights(run, monkeypatch):
    run.train(CHECKPOINTS, ALONE, "training.steps=4")
    initial = f"checkpoint.initial_load_path='{run.checkpoint(4)}'"
    run.folder = run.folder.with_name("tuned")
    monkeypatch.setattr(CheckpointManager, "load", lambda *_, **__: False)
    run.train(CHECKPOINTS, ALONE, initial)
    run.assert_weights(Reference(1).windows(2))


def plain(trainer):
    return type("Combined", (MonarchTrainer, trainer), {})


def test_code_after_super_sees_the_average_also_in_the_first_step(run, subclass):
    seen = []

    class Exports(MonarchTrainer):
        def train_step(self, batches):
            getattr(super(), "train" + "_step")(batches)
            seen.append((self.step, self.model_parts[0].head.sum().item()))

    subclass(Exports)
    run.train("fault_tolerance.sync_steps=1", "training.steps=2")
    assert len(seen) == 4
    assert len(set(seen)) == 2
    run.assert_weights(Reference().windows(2, steps=1))


def test_initial_weights_after_a_first_batch_are_the_global_ones(run, subclass):
    run.train(CHECKPOINTS, ALONE, "training.steps=4")
    expected = Reference(1)
    expected.weights = {name: each.clone() for name, each in run.replicas[0].model.state_dict().items()}
    expected.drop_window()
    expected.next_batch[0] = 1
    initial = f"checkpoint.initial_load_path='{run.checkpoint(4)}'"
    run.folder = run.folder.with_name("tuned")
    subclass(Peeks)
    run.train(CHECKPOINTS, ALONE, initial)
    run.assert_weights(expected.windows(2))


def test_update_between_steps_is_refused_only_where_no_outer_step_averages_it(run, subclass):
    class Updates(Trainer):
        def train(self):
            batches = getattr(self, GENERATOR)(self.dataloader)
            while self.should_continue_training():
                count_step(self)
                self.train_step(batches)
                if finished_steps(self) == 1:
                    backward(self, next(batches))
                    optim(core(self)).optimizers.step()

    subclass(plain(Updates))
    run.train()
    assert warnings(run) == ""
    assert_refused(run, "Updates.train must step its optimizers in self.train_step", SYNCHRONOUS)


class KeepsCount:
    updates = 0

    def state_dict(self):
        return super().state_dict() | {"updates": self.updates}

    def load_state_dict(self, state):
        self.updates = state["updates"]
        super().load_state_dict(state)


class Counts(with_core(KeepsCount), Trainer):
    """It requires every step number, and keeps its count in its state."""

    def train_step(self, batches):
        core(self).updates += 1
        assert core(self).updates == current_step(self)
        super().train_step(batches)


@pytest.mark.parametrize(("replicas", "source"), [(2, "own copy"), (3, "outer step")])
def test_restarted_plain_trainer_trains_every_step_or_takes_the_state_of_a_peer(run, subclass, replicas, source):
    subclass(plain(Counts))
    run.before(step=6, replica=1, do=kill)
    run.train(COPIES, f"monarch.num_replicas={replicas}")
    assert run.events(SourceUsed, "source") == [source]
    assert run.commits("weight", replica=1) == [1.0, 1.0 if source == "own copy" else 0.0]
    assert warnings(run) == ""


class AfterSuper(Trainer):
    def train(self):
        super().train()
        self.published = self.step


class AfterWhile(Trainer):
    def train(self):
        self.checkpointer.load()
        batches = self.batch_generator(self.dataloader)
        while self.should_continue_training():
            count_step(self)
            self.train_step(batches)
            self.checkpointer.save(self.step, last_step=self.step == self.config.training.steps)
        self.published = self.step


@pytest.mark.parametrize("options", [(), (SYNCHRONOUS,), WITHOUT_PEERS])
@pytest.mark.parametrize("trainer", [AfterSuper, AfterWhile])
@pytest.mark.last_case_in_ci
def test_stop_does_not_look_like_the_end_to_a_plain_trainer(run, subclass, trainer, options):
    subclass(plain(trainer))
    run.before(step=3, replica=0, do=run.stop)
    run.train(CHECKPOINTS, *options)
    (end,) = set(run.events(ReplicaFinished, "step"))
    assert end < 8
    assert run.checkpoint(end).exists()
    for replica in run.replicas.values():
        assert replica.trainer.config.training.steps == 8
        assert not hasattr(replica.trainer, "published")
    run.train(CHECKPOINTS, *options)
    assert {replica.trainer.published for replica in run.replicas.values()} == {8}
    assert warnings(run) == ""


@pytest.mark.parametrize("loads", [False, True])
@pytest.mark.parametrize("options", [(), WITHOUT_PEERS])
@pytest.mark.last_case_in_ci
def test_loop_over_the_dataloader_trains_no_batch_twice_even_without_a_load(run, subclass, options, loads):
    class Iterates(Trainer):
        def train(self):
            if loads:
                self.checkpointer.load()
            for batch in self.dataloader:
                count_step(self)
                self.train_step(self.batch_generator([batch]))
                if not self.should_continue_training():
                    break

    subclass(plain(Iterates))
    run.train(CHECKPOINTS, *options, "training.steps=4")
    assert warnings(run) == ""
    run.train(CHECKPOINTS, *options)
    numbers = range(8) if loads else [0, 1, 2, 3, 0, 4, 5, 6]
    first_shard = [model.batch(0, number)[0][0].tolist() for number in range(9)]
    assert [first_shard.index(each) for each in run.inputs if each in first_shard] == list(numbers)
    if not loads and not options:  # the batch that it holds in step 5 has no update
        expected = Reference().windows()
        for replica in (0, 1):
            expected.train(replica, [6, 7, 8])
        expected.outer_step(8)
        run.assert_weights(expected)


def test_stop_does_not_look_like_the_end_to_a_users_checkpointer(run, monkeypatch):
    calls = []
    save = CheckpointManager.save
    monkeypatch.setattr(CheckpointManager, "save", lambda *given, last_step: calls.append(last_step) or save(*given))
    run.before(step=3, replica=0, do=run.stop)
    run.train(CHECKPOINTS, ALONE)
    assert calls == [False] * 3
    assert run.checkpoint(3).exists()


class ExitsAfter(MonarchTrainer):
    def train_step(self, batches):
        super().train_step(batches)
        if self.step >= 3:
            raise SystemExit(0)


@pytest.mark.parametrize(("options", "last"), [((SYNCHRONOUS,), 4), ((), 3), (WITHOUT_PEERS, 3)])
def test_exit_after_a_step_saves_that_step_under_its_number(run, subclass, options, last):
    subclass(ExitsAfter)
    run.train(CHECKPOINTS, COPIES, *options)
    assert set(run.events(ReplicaFinished, "step")) == {last} and run.checkpoint(last).is_dir()


@pytest.mark.parametrize("options", [(), (SYNCHRONOUS,)])
def test_exit_before_a_restarted_replica_has_healed_is_a_failure(run, subclass, options):
    class ExitsOnce(MonarchTrainer):
        def train_step(self, batches):
            if self.context.attempt == 1:
                raise SystemExit(0)
            super().train_step(batches)

    subclass(ExitsOnce)
    run.before(step=4, replica=0, do=kill)
    run.train(CHECKPOINTS, *options, survives=RuntimeError)
    assert "before this replica had rejoined" in run.events(ReplicaFailed, "cause")[1]
    assert run.events(ReplicaFinished, "step") == [8, 8]


def test_exit_right_after_a_restart_of_all_replicas_ends_the_run(run, subclass):
    class ExitsBefore(MonarchTrainer):
        def train_step(self, batches):
            if self.step >= 5:
                raise SystemExit(0) if self.context.attempt else RuntimeError("the host has a fault")
            super().train_step(batches)

    subclass(ExitsBefore)
    run.train(CHECKPOINTS, "checkpoint.interval=4", survives=RuntimeError)
    assert run.events(ReplicaFinished, "step") == [4, 4]


def test_exit_with_an_error_code_is_a_failure(run, subclass):
    class Fails(MonarchTrainer):
        def train_step(self, batches):
            super().train_step(batches)
            raise SystemExit(3)

    subclass(Fails)
    with pytest.raises(SystemExit, match="3"):
        run.train(CHECKPOINTS)
    assert not run.events(ReplicaFinished)


def test_exit_in_the_first_step_after_a_restart_saves_the_restored_step(run, subclass):
    class ExitsBefore(MonarchTrainer):
        def train_step(self, batches):
            if self.context.attempt:
                raise SystemExit(0)
            super().train_step(batches)

    subclass(ExitsBefore)
    run.before(step=4, replica=0, do=kill)
    run.train(CHECKPOINTS, COPIES, *WITHOUT_PEERS)
    assert run.events(ReplicaFinished, "step") == [3] and run.checkpoint(3).is_dir()
