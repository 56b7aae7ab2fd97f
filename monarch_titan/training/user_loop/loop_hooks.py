"""Takes the calls of a trainer's loop, and passes them on to ``training.loop`` in the order of TorchTitan's loop.

That order is: load, ``should_continue_training``, count the step, ``train_step`` with its batches and its gradients,
save. A user's loop or step may leave out a call. ``Phase`` records how far the loop has come, so that the next call
can do the omitted work. Stock trainers pass through here too: ``_called_by_loop``, ``take``, ``note_gradients``.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Generator, Iterator
from typing import Any

import torch

from monarch_titan.installation.stock import is_running, names_in
from monarch_titan.rank.tensors import local, persistent_buffers
from monarch_titan.runtime.assignments import replaced
from monarch_titan.runtime.timeouts import FAILING_SAVE_SECONDS
from monarch_titan.titan import bases, installed
from monarch_titan.training import assembly, code_checks
from monarch_titan.training.batches.batch_feed import BatchFeed, EarlyRead
from monarch_titan.training.loop import BaseLoop
from monarch_titan.training.rank_adapter import RankAdapter
from monarch_titan.training.saving.checkpointer import ReplicaCheckpoints
from monarch_titan.training.user_loop.batch_checks import UsersBatches
from monarch_titan.training.user_loop.loop_end import end_returned_loop
from monarch_titan.training.user_loop.own_loop import OwnCount
from monarch_titan.training.user_loop.phase import Phase
from monarch_titan.training.user_loop.subclass_step import SubclassStep
from monarch_titan.training.user_loop.update_checks import UpdateChecks


class _Ended(BaseException):
    """Raised to break out of a user's loop that would train beyond the last step, or take a stop for the end."""


class _EpochEnded(Exception):
    """Carries the end of the data to a user's loop, which may begin another epoch."""


@contextlib.contextmanager
def _suppress_successful_exit() -> Generator[None]:
    """Take ``sys.exit(0)`` for the end of the block. TorchTitan's loop did that itself before TorchTitan 0.5."""
    try:
        yield
    except SystemExit as exit_:
        if exit_.code != 0:
            raise


@contextlib.contextmanager
def _keeping_buffers(model_parts: list[torch.nn.Module]) -> Generator[None]:
    """Undo what the passes of a block do to the model's buffers, such as the biases of its routers."""
    buffers = [local(each) for model in model_parts for each in persistent_buffers(model)]
    before = [each.clone() for each in buffers]
    yield
    for buffer, value in zip(buffers, before, strict=True):
        buffer.copy_(value)


class TrainLoopHooks:
    """The hooks in the loop of one trainer."""

    def __init__(self, rank: RankAdapter) -> None:
        self._rank = rank
        self._phase = Phase.SET_UP
        self._generate = getattr(rank.trainer, rank.generator_names()[0])
        self.feed = BatchFeed(self._generate, rank.progress, self._open_iterator, self._draw)
        self._batches = UsersBatches(rank)
        self._updates = UpdateChecks(rank, lambda: self._phase)
        take_whole = functools.partial(self._take, is_users=True)
        self._subclass_step = SubclassStep(take_whole, self._leave_inner_step, self._keep_state)
        self._count: OwnCount | None = None
        self._thread: threading.Thread | None = None
        """The thread that runs ``train``."""
        self._followed_dataloader: Any = None
        """The dataloader whose position the loop keeps."""
        self._questions = 0
        """The loop's calls of ``should_continue_training``."""
        self._steps_begun = 0
        self._surplus_calls = 0
        """Its calls of ``train_step`` after the last step."""
        self._finished_step = 0
        self._last_result: Any = None

    def install(self, *, is_overridden: bool) -> None:
        """Wrap the trainer's methods. ``is_overridden``: its ``train_step`` is not MonarchTrainer's."""
        rank = self._rank
        if is_overridden:
            rank.enclose("train_step", self._call_subclass)
        rank.enclose("train_step", self._called_by_loop)
        rank.enclose("train", self.train)
        rank.enclose("should_continue_training", self._should_continue)
        for name in rank.generator_names():
            setattr(rank.trainer, name, self._generator)

    @property
    def _loop(self) -> BaseLoop:
        return self._rank.loop or self._base_loop

    @functools.cached_property
    def _base_loop(self) -> BaseLoop:
        return BaseLoop(**assembly.base_fields(self._rank))

    # The loop --------------------------------------------------------------------------------------------------------

    def train(self, loop: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Run a loop to its end, then wait for the peers. A subclass's ``train`` may call this a second time."""
        rank = self._rank
        if self._phase is Phase.RELEASED:
            rank.checks.refuse("train", code_checks.ONE_LOOP)
        if self._phase is not Phase.SET_UP:
            self._phase = Phase.BETWEEN_STEPS
        is_titans_loop = getattr(loop, "__func__", None) is bases.Trainer.train
        result = None
        with contextlib.ExitStack() as stack:
            if self._thread is None:
                self._set_up(stack)
            try:
                with (
                    contextlib.suppress(_Ended),
                    _suppress_successful_exit() if is_titans_loop else contextlib.nullcontext(),
                ):
                    result = loop(*arguments, **keywords)
                if self._phase not in Phase.ENDED:
                    self._finish(is_users_loop="train" in rank.code.methods and not is_titans_loop)
            except Exception:
                # A checkpoint may be half written in the background. If the process failed at once, the restart would
                # have to go back to the one before it.
                if self._phase not in Phase.ENDED and rank.replica_checkpoints is not None:
                    self._phase = Phase.FINISHED
                    ReplicaCheckpoints.maybe_wait_for_saving(rank.replica_checkpoints, FAILING_SAVE_SECONDS)
                raise
        return result

    def _set_up(self, stack: contextlib.ExitStack) -> None:
        """Call ``on_setup``, and install the hooks that only a user's code needs, until ``stack`` closes."""
        rank = self._rank
        if self._phase is Phase.SET_UP:
            added = rank.callbacks.set_up(rank.registered_states)
            if rank.replica_checkpoints is not None:
                rank.replica_checkpoints.allow_missing(added)
        self._thread = threading.current_thread()
        stack.callback(setattr, self, "_thread", None)
        if rank.context is None:
            return
        if "train" in rank.code.methods:
            loaded = rank.context.sources.load_step or 0
            self._count = OwnCount(rank.clock, rank.checks, rank.loop_step_increment, loaded)
            for owner, name in rank.load_methods():
                setattr(owner, name, functools.partial(self._load, getattr(owner, name)))
            stack.enter_context(self.feed.serving(rank.dataloader, lambda: self._phase is not Phase.SET_UP))
        if rank.code.methods or rank.callbacks.overrides("on_step"):
            for optimizer in rank.optimizers.optimizers:
                stack.enter_context(optimizer.register_step_pre_hook(self._before_update))
        if rank.code.methods:  # a user's method may step an optimizer itself
            self._updates.follow_all_optimizers(stack)

    def _load(self, method: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        if self._phase is Phase.SET_UP:
            self._phase = Phase.BETWEEN_STEPS
        with replaced(self, _phase=Phase.LOADING):
            result = method(*arguments, **keywords)
        if self._count is None or self._phase is Phase.LOADING:  # an engine's method calls that of its checkpointer
            return result
        # If the loop has loaded a checkpoint of step 1 by itself, that would look like its own self.step += 1.
        self._count.loaded = self._rank.step or self._count.loaded
        # After a restart, the state may be newer than the checkpoint. A loop over range(self.step, ...) needs its step.
        if self._rank.context is not None and self._rank.context.attempt:
            with self._count.between_steps():
                self._begin_training(None)
        return result

    def _should_continue(self, method: Callable[[], bool]) -> bool:
        rank = self._rank
        if self._thread is None or self._phase in Phase.STEP:
            return method()
        self._questions += 1
        if self._phase in Phase.SET_UP | Phase.BETWEEN_STEPS:
            follows = self._prepare_next_step(method)
        elif rank.has_peers:
            # The loop has drawn a batch or asked before, so the next step is decided, and the peers count on it. A no
            # must still reach them in the next outer step. Otherwise a loop that always draws first could never end
            # early.
            if not method() and not rank.clock.at_end:
                rank.requests.ask(ends=True)
            follows = self._phase not in Phase.OVER
        else:
            follows = method() and self._phase not in Phase.OVER
        # Under torchrun, a stop kills the process, so the lines after a user's loop run only when training is complete.
        # They may upload the final model. If we returned False at a stop, they would do that with a half-trained one.
        if not follows and rank.clock.hides_stop and rank.clock.interrupted and self._phase not in Phase.ENDED:
            raise _Ended
        return follows

    def _prepare_next_step(self, is_wanted: Callable[[], bool] | None = None) -> bool:
        """Return whether another step follows, and prepare it, once."""
        if self._phase in Phase.SET_UP | Phase.BETWEEN_STEPS:
            early = self.feed.early if self._phase is Phase.SET_UP else None
            self._phase = Phase.STEP_FOLLOWS  # also for callbacks that ask meanwhile
            with self._count.between_steps() if self._count else contextlib.nullcontext():
                self._begin_training(early)
                if not self._loop.continues(wanted=is_wanted() if is_wanted else not self._rank.clock.at_end):
                    self._phase = Phase.NO_STEP_FOLLOWS
        return self._phase not in Phase.OVER

    def _begin_training(self, early: EarlyRead | None) -> None:
        """Build the loop and recover the state, once. A loop that never loads may have read ``early`` batches."""
        rank = self._rank
        if rank.loop is not None or rank.callbacks.has_begun:
            return
        if rank.context is None:
            assembly.start_clock(rank)
            self._loop.begin()
            return
        # A user's loop has read batch 1 before its first step. If the state were taken now, it would count that batch
        # as trained, and a restart would lose it. So the dataloader goes back, and the recovery sees the true position.
        if early is not None:
            self._batches.note_draw()
            rank.dataloader.load_state_dict(early.state)
        loop = rank.loop = assembly.build_loop(rank, rank.context, self._subclass_step.parts())
        self._followed_dataloader = rank.dataloader
        self.feed.follow(loop.data.shared_batches)
        loop.begin()
        self._finished_step = rank.step
        if early is not None and (rank.step or loop.sync.needs_peer_state):
            # The run continues, but the loop holds the first batches of the data, and we cannot take them back.
            loop.note_stale_batch()
        elif early is not None:
            # The run is new, and the loop still holds its batches. Without this draw, it would get them a second time.
            self.feed.discard(early.count)

    def _finish(self, *, is_users_loop: bool) -> None:
        rank = self._rank
        if self._count is not None:
            self._count.rewind()
        if rank.context is not None and self._prepare_next_step() and rank.loop is not None:
            self._count = None  # from here on, we count the steps ourselves
            self._questions += 1
            end_returned_loop(
                rank.loop,
                lambda: rank.trainer.train_step(self.feed.generator(rank.dataloader)),
                lambda: self._finished_step,
                is_users_loop=is_users_loop,
                has_begun_step=self._steps_begun > 0,
            )
        self._phase = Phase.FINISHED
        self._loop.finish()
        if rank.loop is not None:
            self._phase = Phase.RELEASED

    # A step ----------------------------------------------------------------------------------------------------------

    def _called_by_loop(self, train_step: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Enclose the loop's call of ``train_step``, including a subclass's override."""
        rank = self._rank
        if self._phase in Phase.STEP or not rank.is_built:
            return train_step(*arguments, **keywords)
        is_replica = rank.context is not None and self._thread is not None
        # A loop may call should_continue_training after its step, so only the second step shows that it never does.
        if is_replica and rank.shares_shards and self._steps_begun and not self._questions:
            rank.checks.refuse("train", code_checks.NEVER_ASKS)
        if is_replica and not self._prepare_next_step():
            return self._skip_surplus_step()
        self.feed.open()
        taken = self._steps_begun
        counting = self._count.step() if self._count else contextlib.nullcontext()
        with replaced(self, _phase=Phase.AROUND_PASSES), counting, rank.counting_step():
            self._finished_step = rank.step - 1  # after a restart, this process has finished none
            result = train_step(*arguments, **keywords)
            # The subclass usually calls super().train_step(), but has skipped it this time, as for a bad batch. If the
            # step did not count in the window, our outer steps would come at other steps than the peers'.
            if is_replica and self._steps_begun == taken:
                self.take(lambda: None)
            self._finished_step = rank.step
        if self._thread is not None and self._phase not in Phase.ENDED:  # a step may precede or follow ``train``
            self._phase = Phase.BETWEEN_STEPS
        self._batches.note_step_end()
        self._updates.note_step_end()
        if not taken and is_replica:
            self._refuse_unused_methods()
        self._last_result = result
        return result

    def _skip_surplus_step(self) -> Any:
        """Let a loop such as ``for step in range(1000)`` reach the lines after it, without another step.

        It knows nothing of a stop, or of the 600 steps before a restart, and would train beyond the last step.
        """
        clock = self._rank.clock
        self._surplus_calls += 1
        if clock.interrupted or self._steps_begun + self._surplus_calls > clock.last_step:
            raise _Ended
        if self._count is not None:
            self._count.rewind()
        return self._last_result

    def _refuse_unused_methods(self) -> None:
        """After the run's first step, refuse a method that was written for another release of TorchTitan."""
        rank = self._rank
        for method, successor in rank.unused_methods().items() if rank.context and not rank.context.attempt else ():
            # A project for several releases has both methods, or calls the old one itself.
            has_successor = successor.partition(" of ")[0] in rank.code.methods.keys() - {method}
            if not has_successor and method not in names_in(*rank.code.classes):
                rank.checks.refuse(method, f"is never called by {installed.release()}: override {successor} instead")

    def _call_subclass(self, train_step: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        step = functools.partial(train_step, *arguments, **keywords)
        return step() if self._phase in Phase.INNER_STEP or not self._rank.is_built else self._subclass_step.run(step)

    def _leave_inner_step(self) -> None:
        self._phase = Phase.AROUND_PASSES

    def _keep_state(self) -> Callable[[], None]:
        assert self._rank.loop is not None
        return self._rank.loop.user_state.keep()

    def take(self, train_step: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Call TorchTitan's or a plain trainer's ``train_step`` as the inner step. Returns its result or None."""
        self._subclass_step.note_super()
        step = functools.partial(train_step, *arguments, **keywords)
        if self._phase in Phase.INNER_STEP or not self._rank.is_built:
            return step()
        if self._phase not in Phase.STEP:  # a subclass's loop calls super().train_step() itself
            return self._called_by_loop(self.take, step)
        return self._take(step, is_users=self._rank.code.has_inner_step)

    def _take(self, train_step: Callable[[], Any], *, is_users: bool) -> Any:
        self._steps_begun += 1
        results = [None]

        def inner_step(batches: Iterator[Any]) -> None:
            with self.feed.drawing_from(batches), self._checking_step(is_users=is_users):
                results.append(train_step())

        try:
            self._loop.step(inner_step, self.feed.own)
        except _EpochEnded:
            raise bases.Trainer.DataExhausted from None
        self._finished_step = self._rank.step  # a subclass may exit after its call of super().train_step()
        return results[-1]

    @contextlib.contextmanager
    def _checking_step(self, *, is_users: bool) -> Generator[None]:
        """Enclose the passes and the update, and check afterwards that replicas can follow them."""
        rank = self._rank
        step = rank.step
        try:
            with contextlib.ExitStack() as stack:
                stack.enter_context(replaced(self, _phase=Phase.BEFORE_BATCH if is_users else Phase.PASSES))
                if is_users:  # only the time from its first batch to its update has the limit of a step
                    stack.enter_context(rank.progress.in_users_code())
                    last = rank.optimizers.optimizers[-1]
                    stack.enter_context(last.register_step_post_hook(lambda *_: rank.progress.end_update()))
                stack.enter_context(self._batches.comparing_inputs())
                if self._only_passes_step:
                    stack.enter_context(_keeping_buffers(rank.model_parts))
                yield
                has_gradients = self._phase is Phase.UPDATE
        except bases.Trainer.DataExhausted:
            rank.clock.move_to(step)  # a user's train_step may have decremented the step counter
            # A user's loop may catch this error and begin another epoch. The rank would end the run, so the error
            # travels past it under another name. With peers and finite data, the rank must get it: it ends the shard,
            # or the run if there is only one shard.
            is_users_loop = "train" in rank.code.methods and not is_running("Trainer.train")
            if is_users_loop and (rank.options.data.infinite or not rank.has_peers):
                raise _EpochEnded from None
            raise
        if rank.has_peers and rank.dataloader is not self._followed_dataloader:
            rank.checks.refuse_without_loss("self.dataloader", code_checks.REPLACED)
        if self._is_synchronous and not has_gradients:
            rank.checks.refuse("train_step", code_checks.ONE_UPDATE)
        if rank.reporter is not None and rank.reporter.misses_loss(is_due=rank.step % rank.options.log_interval == 0):
            rank.checks.warn("train_step", code_checks.NO_LOSS)

    @property
    def _is_synchronous(self) -> bool:
        return self._rank.loop is not None and self._rank.loop.sync.averages_gradients

    @property
    def _only_passes_step(self) -> bool:
        """Whether the step has no new data, and runs only so that a user's code sees its number."""
        loop = self._rank.loop
        return loop is not None and (loop.has_stale_batch or loop.context.idle) and not self._is_synchronous

    def note_gradients(self) -> None:
        """Note that the gradients of the step are complete."""
        rank = self._rank
        if rank.loop is None or self._phase not in Phase.INNER_STEP:
            return
        if self._phase is not Phase.UPDATE:
            self._phase = Phase.UPDATE
            rank.loop.after_backward()
        # The gradients are complete a second time in one step. The step's only sum is over, so each replica would apply
        # its own, and the replicas would differ.
        elif self._is_synchronous and rank.shares_shards:
            rank.checks.refuse("train_step", code_checks.ONE_UPDATE)

    def _before_update(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._phase in Phase.INNER_STEP and self._only_passes_step:
            optimizer.zero_grad(set_to_none=True)
        self._updates.before_update(optimizer)
        # A user's step with its own passes has never reached the place where TorchTitan's gradients are complete. This
        # is the last moment before the weights change. Without it, synchronous replicas would each apply their own
        # gradients, and DiLoCo would neither count the step's tokens nor measure it.
        if self._phase is not Phase.UPDATE:
            self.note_gradients()

    # Batches ---------------------------------------------------------------------------------------------------------

    def _open_iterator(self, loader: Any, make: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        return self._batches.pulled_from(self._rank.open_iterator(loader, make))

    def _generator(self, data_iterable: Any, *arguments: Any, **keywords: Any) -> Iterator[Any]:
        if data_iterable is (self._rank.dataloader if self._rank.loop is None else self._followed_dataloader):
            return self.feed.generator(data_iterable, *arguments, **keywords)
        return self._generate(data_iterable, *arguments, **keywords)

    def _draw(self, next_batch: Callable[[], Any]) -> Any:
        rank = self._rank
        self._batches.note_draw()
        if rank.context is None or threading.current_thread() is not self._thread:
            return next_batch()
        # A user's loop may draw its batch before it calls anything else. The recovery and the copy of the last step
        # must come first. Otherwise that batch would be from the old position, or the copy would count it as trained.
        self._prepare_next_step()
        assert rank.loop is not None
        if self._phase is Phase.BEFORE_BATCH:
            self._phase = Phase.PASSES
            rank.progress.begin_passes()
        # A synchronous replica heals within its step, so this batch is from a position that it is about to leave.
        if is_stale := rank.loop.sync.needs_peer_state:
            rank.loop.note_stale_batch()
        is_outside_step = rank.shares_shards and self._phase not in Phase.INNER_STEP
        batch = rank.one_pass.own_batch(next_batch) if is_outside_step else next_batch()
        if not (is_stale or rank.context.idle):  # an idle step's filler is from shard 0, and would look like a repeat
            self._batches.check(batch)
        return batch
