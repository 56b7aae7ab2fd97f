"""Takes the calls of a trainer's loop, and gives them to its rank in the order of TorchTitan's loop.

That order is: ``should_continue_training``, count the step, ``train_step`` with its batches and its gradients, save. A
user's loop or step may leave out any of these calls but ``train_step``. The next call then makes up for it.

Any ``train`` that is not stock is followed like a loop of the user's own, and an
overridden ``train_step`` counts as the whole inner step until it is seen to call ``MonarchTrainer``'s.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Generator, Iterator
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from monarch_titan.installation.stock import is_running, names_in
from monarch_titan.rank.state_parts import StatePart, StateScope
from monarch_titan.runtime.timeouts import FAILING_SAVE_SECONDS
from monarch_titan.titan import bases
from monarch_titan.training import code_checks
from monarch_titan.training.batches.batch_feed import BatchFeed
from monarch_titan.training.rank_adapter import RankAdapter
from monarch_titan.training.user_loop.batch_checks import UsersBatches
from monarch_titan.training.user_loop.own_loop import OwnCount


class _Ended(BaseException):
    """Raised to break out of a user's loop that would train beyond the last step, or take a stop for the end."""


class _EpochEnded(Exception):
    """Carries the end of the data to a user's loop, which may begin another epoch."""


class _TakenInside(BaseException):
    """Leaves the inner step around a user's ``train_step``, which has taken a whole one through ours.

    It carries what that method has returned or raised. It is no ``Exception``, so that nothing takes it for a failure.
    """

    def __init__(self, result: Any = None, error: Exception | None = None) -> None:
        super().__init__()
        self.result = result
        self.error = error


@contextlib.contextmanager
def _suppress_successful_exit() -> Generator[None]:
    """Take ``sys.exit(0)`` for the end of the block. TorchTitan's loop did that itself before TorchTitan 0.5."""
    try:
        yield
    except SystemExit as exit_:
        if exit_.code != 0:
            raise


class TrainLoopHooks:
    """The hooks in the loop of one trainer."""

    def __init__(self, rank: RankAdapter) -> None:
        self._rank = rank
        self._has_own_train = "train" in rank.methods
        self._generate = getattr(rank.trainer, rank.generator_names()[0])
        self._batches = UsersBatches(rank)
        self.feed = BatchFeed(self._generate, rank.progress, self._open_iterator, self._draw)
        self._count: OwnCount | None = None
        self._thread: threading.Thread | None = None
        """The thread that runs ``train``."""
        self._loop_has_begun = False
        """Whether the loop has loaded, asked whether to continue, drawn from its generator or taken a step."""
        self._is_loading = False
        self._has_finished = False
        self._is_released = False
        self._step_follows: bool | None = None
        """Whether another step follows. None from the end of a step until that is decided."""
        self._in_step = False
        self._in_passes = False
        self._steps_begun = 0
        self._last_finished_step = 0
        """The number of the last finished step."""
        self._has_gradients = False
        self._has_drawn = False
        self._draws = 0
        self._in_users_step = False
        """Whether the passes are in a user's ``train_step``, which may do anything before and after them."""
        self._awaits_batch = False
        self._awaits_super = False
        """Whether a subclass's ``train_step`` is running as the inner step."""
        self._calls_super = False
        """Whether that method has been seen to call MonarchTrainer's."""
        self._restore_healed_state: Callable[[], None] | None = None
        self._outside_update: int | None = None
        """The step number at which ``train`` has stepped an optimizer itself, since the last ``train_step``."""
        self._has_returned = False
        """Whether the loop has finished a call of ``train_step``."""
        self._last_result: Any = None
        self._surplus_calls = 0
        self._has_asked = False
        """Whether the loop has ever called ``should_continue_training``."""

    def install(self, *, is_overridden: bool) -> None:
        """Wrap the trainer's methods. ``is_overridden``: its ``train_step`` is not MonarchTrainer's."""
        rank = self._rank
        if is_overridden:
            rank.enclose("train_step", self._take_whole)
        rank.enclose("train_step", self._called_by_loop)
        rank.enclose("train", self.train)
        rank.enclose("should_continue_training", self._should_continue)
        for name in rank.generator_names():
            setattr(rank.trainer, name, self._generator)

    def parts(self) -> list[StatePart]:
        """Return its part of the state.

        A healing replica must know what its peers have seen. Otherwise it would take a backward pass before the call of
        ``super`` for the step's, and average it with their gradients.
        """
        return [StatePart("calls_super", StateScope.PEER, lambda: self._calls_super, self._load_calls_super)]

    def _load_calls_super(self, calls_super: bool) -> None:
        self._calls_super |= calls_super

    # The loop --------------------------------------------------------------------------------------------------------

    def train(self, loop: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Run a loop to its end, then wait for the peers. A subclass's ``train`` may call this a second time."""
        rank = self._rank
        if self._is_released:
            rank.checks.refuse("train", code_checks.ONE_LOOP)
        rank.set_up_callbacks()
        is_titans_loop = getattr(loop, "__func__", None) is bases.Trainer.train
        exit_rule = _suppress_successful_exit() if is_titans_loop else contextlib.nullcontext()
        result = None
        self._has_finished = False
        self._step_follows = None
        with contextlib.ExitStack() as stack:
            if self._thread is None:
                self._watch(stack)
            try:
                with contextlib.suppress(_Ended), exit_rule:
                    result = loop(*arguments, **keywords)
                if not self._has_finished:
                    self._finish(is_users_loop=self._has_own_train and not is_titans_loop)
            except Exception:
                # A checkpoint may be half written in the background. If the process failed at once, the restart would
                # have to go back to the one before it.
                if not self._has_finished:
                    self._has_finished = True
                    rank.wait_for_checkpoint(FAILING_SAVE_SECONDS)
                raise
        return result

    def _watch(self, stack: contextlib.ExitStack) -> None:
        """Install the hooks that only a user's code needs, until ``stack`` closes."""
        rank = self._rank
        self._thread = threading.current_thread()
        stack.callback(setattr, self, "_thread", None)
        if rank.context is None:
            return
        if self._has_own_train:
            loaded = rank.context.sources.load_step or 0
            self._count = OwnCount(rank.clock, rank.checks, rank.loop_step_increment, loaded)
            for owner, name in rank.load_methods():
                setattr(owner, name, functools.partial(self._load, getattr(owner, name)))
            stack.enter_context(self.feed.serving(rank.dataloader, lambda: self._loop_has_begun))
        if rank.methods or rank.callbacks.overrides("on_step"):
            for optimizer in rank.optimizers.optimizers:
                stack.enter_context(optimizer.register_step_pre_hook(self._before_update))
        if rank.methods:  # a user's method may step an optimizer itself
            self._follow_all_optimizers(stack)
        if "train_step" in rank.methods:
            last = rank.optimizers.optimizers[-1]
            stack.enter_context(last.register_step_post_hook(self._after_update))

    def _follow_all_optimizers(self, stack: contextlib.ExitStack) -> None:
        """Tell training from a user's edits of the weights: it is the step of any optimizer on this thread."""
        updates: list[contextlib.ExitStack] = []

        def begin(optimizer: torch.optim.Optimizer, *_: object) -> None:
            if threading.current_thread() is self._thread:
                updates.append(contextlib.ExitStack())
                if (loop := self._rank.loop) is not None:
                    updates[-1].enter_context(loop.sync.edits.watching(False))

        def end(optimizer: torch.optim.Optimizer, *_: object) -> None:
            if threading.current_thread() is self._thread:
                updates.pop().close()
                self._check_optimizer(optimizer)

        stack.enter_context(register_optimizer_step_pre_hook(begin))
        stack.enter_context(register_optimizer_step_post_hook(end))

    def _check_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Refuse a further optimizer of the model's weights in the first step, if nothing can save its state."""
        rank = self._rank
        if self._has_returned or not self._in_step or rank.has_users_state or optimizer is rank.optimizers:
            return
        if not any(optimizer.state.values()) or any(optimizer is each for each in rank.optimizers.optimizers):
            return
        weights = {id(each) for model in rank.model_parts for each in model.parameters()}
        if not weights.isdisjoint(map(id, optimizer.state)):
            rank.checks.refuse("train_step", code_checks.LOST_OPTIMIZER)

    def _load(self, method: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        self._loop_has_begun = True
        is_outermost = not self._is_loading  # an engine's method calls that of its checkpointer
        self._is_loading = True
        try:
            result = method(*arguments, **keywords)
        finally:
            self._is_loading = not is_outermost
        # If the loop has loaded a checkpoint of step 1 by itself, that would look like its own self.step += 1.
        if self._count is not None and self._rank.step:
            self._count.loaded = self._rank.step
        # After a restart, the state may be newer than the checkpoint. A loop over range(self.step, ...) needs its step.
        context = self._rank.context
        if self._count is not None and context is not None and context.attempt and not self._is_loading:
            with self._count.between_steps():
                self._begin_training()
        return result

    def _should_continue(self, method: Callable[[], bool]) -> bool:
        clock = self._rank.clock
        if self._thread is None or self._in_step:
            return method()
        self._has_asked = True
        if self._step_follows is None:
            follows = self._prepare_next_step(method)
        elif self._rank.has_peers:
            # The loop has drawn a batch or asked before, so the next step is decided, and the peers count on it. A no
            # must still reach them in the next outer step. Otherwise a loop that always draws first could never end
            # early.
            if not method() and not clock.at_end:
                clock.request(ends=True)
            follows = self._step_follows
        else:
            follows = method() and self._step_follows
        # Under torchrun, a stop kills the process, so the lines after a user's loop run only when training is complete.
        # They may upload the final model. If we returned False at a stop, they would do that with a half-trained one.
        if not follows and clock.hides_stop and clock.interrupted and not self._has_finished:
            raise _Ended
        return follows

    def _prepare_next_step(self, is_wanted: Callable[[], bool] | None = None) -> bool:
        """Return whether another step follows, and prepare it, once."""
        rank = self._rank
        if self._step_follows is None:
            self._step_follows = True  # for callbacks that ask meanwhile
            with self._count.between_steps() if self._count else contextlib.nullcontext():
                self._begin_training()
                self._step_follows = rank.continues(wanted=is_wanted() if is_wanted else not rank.clock.at_end)
        return self._step_follows

    def _begin_training(self) -> None:
        """Begin once. A loop that never loads may hold batches by now, which it has read before any recovery."""
        rank = self._rank
        early = None if self._loop_has_begun else self.feed.early
        self._loop_has_begun = True
        # A user's loop has read batch 1 before its first step. If the state were taken now, it would count that batch
        # as trained, and a restart would lose it. So the dataloader goes back, and the recovery sees the true position.
        if early is not None:
            self._draws += early.count
            rank.dataloader.load_state_dict(early.state)
        rank.begin_training()
        if not self._steps_begun:
            self._last_finished_step = rank.step
        if early is not None and (rank.step or self._needs_peer_state):
            # The run continues, but the loop holds the first batches of the data, and we cannot take them back.
            rank.has_stale_batch = True
        elif early is not None:
            # The run is new, and the loop still holds its batches. Without this draw, it would get them a second time.
            self.feed.discard(early.count)

    @property
    def _needs_peer_state(self) -> bool:
        return self._rank.loop is not None and self._rank.loop.sync.needs_peer_state

    def _finish(self, *, is_users_loop: bool) -> None:
        rank = self._rank
        if self._count is not None:
            self._count.rewind()
        # The loop has returned although a step should follow, as after a ``break``. If this replica just left, the
        # steps of its window would reach no outer step, and its peers would wait for it.
        if rank.context is not None and self._prepare_next_step():
            clock = rank.clock
            if is_users_loop and clock.is_in_added_steps and not self._needs_peer_state:
                rank.refuse("train", code_checks.MOVED_END.format(clock.last_step))
                self._save_after_loop(interrupts=True)
            elif rank.stepped:
                self._save_after_loop(interrupts=False)
            elif rank.has_peers and rank.context.sources.heals:  # on_end might get the model of step 0
                raise RuntimeError("the training loop has ended before this replica had rejoined its peers")
            elif not self._steps_begun:  # it has never called train_step, so any training was not averaged
                rank.checks.refuse("train", code_checks.NO_TRAIN_STEP)
            else:  # it has left within its first step
                rank.clock.move_to(self._last_finished_step)
        self._has_finished = True
        if rank.replica_checkpoints is not None and rank.loop is not None:
            rank.replica_checkpoints.save_last_if_missing()
        rank.wait_for_checkpoint()
        # A replica that was restarted only to save is part of a failing run. ``on_end`` might publish its model as
        # final.
        if rank.context is None or not rank.context.saves_only:
            rank.callbacks.call("on_end")
        if rank.loop is not None:
            rank.loop.finish()
            self._is_released = True

    def _save_after_loop(self, *, interrupts: bool) -> None:
        """Let all replicas save and end after a loop has returned. Peers hear of that in an outer step."""

        def end_the_data(_: Iterator[Any]) -> None:
            raise bases.Trainer.DataExhausted

        def count_idle_step(_: Iterator[Any]) -> None:
            loop.context.idle = True
            clock.pass_step()

        rank = self._rank
        clock = rank.clock
        assert rank.loop is not None
        loop = rank.loop
        clock.request(ends=True, interrupts=interrupts)
        if self._is_synchronous:  # the outer step needs gradients
            self._take_further_step()
        clock.move_to(self._last_finished_step)
        while not clock.at_end:
            # Usually we pretend that the data has ended, which leads to a last outer step. But if the loop has returned
            # right after an outer step, the window is empty, and none would follow. The peers would never hear of the
            # end. So we count one step without data.
            needs_step = loop.sync.window and not loop.sync.has_local_steps
            clock.move_to(clock.step + rank.loop_step_increment)
            with rank.counting_step():
                loop.step(count_idle_step if needs_step else end_the_data, self.feed.own, must_save_now=lambda: True)
        rank.save_checkpoint()

    def _take_further_step(self) -> None:
        """Take one more synchronous step after the loop has ended, whose exchange tells the peers of the end."""
        rank = self._rank
        last = self._last_finished_step
        self._count = None
        self._has_asked = True
        rank.clock.move_to(last + rank.loop_step_increment)
        try:
            rank.trainer.train_step(self.feed.generator(rank.dataloader))
        except bases.Trainer.DataExhausted:
            return
        except SystemExit as exit_:  # as in: if self.step >= 1000: sys.exit(0)
            if exit_.code != 0 or self._last_finished_step == last:  # without the step, no peer has heard of the end
                raise

    # A step ----------------------------------------------------------------------------------------------------------

    def _called_by_loop(self, train_step: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        rank = self._rank
        if self._in_step or not rank.is_built:
            return train_step(*arguments, **keywords)
        is_replica = rank.context is not None and self._thread is not None
        # A loop may ask at its bottom, so only its second step shows that it never does.
        if is_replica and rank.shares_shards and self._has_returned and not self._has_asked:
            rank.checks.refuse("train", code_checks.NEVER_ASKS)
        if is_replica and not self._prepare_next_step():
            # A loop such as ``for step in range(1000)`` knows nothing of a stop, or of the 600 steps before a restart.
            # It would train beyond the last step, where no peer joins its quorums. Its remaining calls do nothing, so
            # that it reaches the lines after it.
            self._surplus_calls += 1
            if rank.clock.interrupted or self._steps_begun + self._surplus_calls > rank.clock.last_step:
                raise _Ended
            if self._count is not None:
                self._count.rewind()
            return self._last_result
        self.feed.open()
        self._outside_update = None
        taken = self._steps_begun
        self._in_step = True
        try:
            with self._count.step() if self._count else contextlib.nullcontext(), rank.counting_step():
                self._last_finished_step = rank.step - 1  # after a restart, this process has finished none
                result = train_step(*arguments, **keywords)
                if is_replica and self._steps_begun == taken:
                    # The subclass usually calls super().train_step(), but has skipped it this time, as for a bad batch.
                    # If the step did not count in the window, our outer steps would come at other steps than the
                    # peers'.
                    self.take(lambda: None)
                self._last_finished_step = rank.step
        finally:
            self._in_step = False
        self._step_follows = None
        self._has_drawn = False
        self._has_returned = True
        self._last_result = result
        return result

    def _take_whole(self, train_step: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Call a subclass's ``train_step``. Only running it shows which of two kinds it is.

        - It has its own passes and its own optimizer step. Then the whole method must run as the inner step, or no
          quorum and no outer step would surround it.
        - It calls ``super().train_step()``. Then that call is the inner step, with any outer step. If we counted the
          method as one too, each step would count twice in the window.

        So we assume the first kind, until the method is seen to call ours.
        """
        step = functools.partial(train_step, *arguments, **keywords)
        if self._calls_super or self._in_passes or not self._rank.is_built:
            return step()
        try:
            return self._take(functools.partial(self._watch_for_super, step), is_users=True)
        except _TakenInside as taken:
            if taken.error is None:
                return taken.result
            error = taken.error
        raise error  # outside the handler, so that the user's traceback does not show _TakenInside

    def _watch_for_super(self, train_step: Callable[[], Any]) -> Any:
        """Run a subclass's ``train_step`` within an inner step. Raises _TakenInside if it turns out to call ours."""
        # A synchronous replica has healed at the start of this step, and has learned from its peer that the method
        # calls ours. The peer has run the lines before that call already, and they may have changed its state. We are
        # about to run them on that state again, so ``take`` puts it back.
        if self._calls_super:
            self._in_passes = False  # or a backward pass in those lines would be averaged as the step's
            self._restore_healed_state = self._rank.keep_state()
        self._awaits_super = True
        try:
            result = train_step()
        except Exception as error:
            if self._calls_super:
                raise _TakenInside(error=error) from None
            raise
        finally:
            self._awaits_super = False
        if self._calls_super:
            raise _TakenInside(result)
        return result

    def take(self, train_step: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Call TorchTitan's or a plain trainer's ``train_step`` as the inner step. Returns its result or None."""
        # This is the call that ``_watch_for_super`` waits for. The inner step around it has trained nothing, and will
        # be left without counting. This call takes the real one.
        if self._awaits_super:
            self._awaits_super = False
            self._in_passes = False
            self._calls_super = True
            if self._restore_healed_state is not None:
                self._restore_healed_state()
                self._restore_healed_state = None
        if self._in_passes or not self._rank.is_built:
            return train_step(*arguments, **keywords)
        is_users = "train_step" in self._rank.plain_methods
        return self._take(functools.partial(train_step, *arguments, **keywords), is_users=is_users)

    def _take(self, train_step: Callable[[], Any], *, is_users: bool) -> Any:
        self._steps_begun += 1
        results = [None]

        def inner_step(batches: Iterator[Any]) -> None:
            with self.feed.drawing_from(batches):
                results.append(self._passes(train_step, is_users=is_users))

        try:
            self._rank.take_step(inner_step)
        except _EpochEnded:
            raise bases.Trainer.DataExhausted from None
        self._last_finished_step = self._rank.step  # a subclass may exit after its call of super().train_step()
        return results[-1]

    def _passes(self, train_step: Callable[[], Any], *, is_users: bool) -> Any:
        rank = self._rank
        step = rank.step
        self._has_gradients = False
        self._in_passes = True
        self._in_users_step = self._awaits_batch = is_users
        has_own_data = rank.shares_shards and rank.stepped and not self._draws
        try:
            with (
                rank.progress.in_users_code() if is_users else contextlib.nullcontext(),
                self._batches.comparing_inputs() if has_own_data else contextlib.nullcontext(),
                rank.keeping_buffers() if self._only_passes_step else contextlib.nullcontext(),
            ):
                result = train_step()
        except bases.Trainer.DataExhausted:
            rank.clock.move_to(step)  # a user's train_step may have decremented the step counter
            # A user's loop may catch this error and begin another epoch. The rank would end the run, so the error
            # travels past it under another name. With peers and finite data, the rank must get it: it ends the shard,
            # or the run if there is only one shard.
            is_users_loop = self._has_own_train and not is_running("Trainer.train")
            if is_users_loop and (rank.options.data.infinite or not rank.has_peers):
                raise _EpochEnded from None
            raise
        finally:
            self._in_passes = False
            self._awaits_batch = False
        if rank.has_peers and rank.dataloader is not rank.followed_dataloader:
            rank.refuse("self.dataloader", code_checks.REPLACED)
        if self._is_synchronous and not self._has_gradients:
            rank.checks.refuse("train_step", code_checks.ONE_UPDATE)
        return result

    @property
    def _is_synchronous(self) -> bool:
        return self._rank.loop is not None and self._rank.loop.sync.averages_gradients

    @property
    def _only_passes_step(self) -> bool:
        """Whether the step has no new data, and runs only so that a user's code sees its number."""
        rank = self._rank
        lacks_data = rank.has_stale_batch or (rank.context is not None and rank.context.idle)
        return lacks_data and not self._is_synchronous

    def note_gradients(self) -> None:
        """Note that the gradients of the step are complete."""
        rank = self._rank
        if rank.loop is None or not self._in_passes:
            return
        if not self._has_gradients:
            self._has_gradients = True
            rank.prepare_update()
        # The gradients are complete a second time in one step. The step's only sum is over, so each replica would apply
        # its own, and the replicas would differ.
        elif self._is_synchronous and rank.config.monarch.data_shards > 1:
            rank.checks.refuse("train_step", code_checks.ONE_UPDATE)

    def _before_update(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._in_passes and self._only_passes_step:
            optimizer.zero_grad(set_to_none=True)
        if self._in_passes and self._has_gradients:
            return
        # A user's step with its own passes has never reached the place where TorchTitan's gradients are complete. This
        # is the last moment before the weights change. Without it, synchronous replicas would each apply their own
        # gradients, and DiLoCo would neither count the step's tokens nor measure it.
        if self._in_passes:
            if self._is_synchronous and self._rank.shares_shards and self._clips:
                self._rank.checks.refuse("train_step", code_checks.LATE_AVERAGE)
            self.note_gradients()
        # A user's loop updates the weights by itself, which no replica averages. An update in the lines around
        # ``super().train_step()``, or after the last step, is ordinary code, and must get no warning or refusal.
        elif self._has_own_train and not self._in_step and self._step_follows is not False:
            # Loading an optimizer's state takes a step with lr = 0, which is no training.
            trains = any(group.get("lr") for group in optimizer.param_groups)
            if trains:
                self._note_outside_update(optimizer)

    @functools.cached_property
    def _clips(self) -> bool:
        """Whether a step with its own passes clips its gradients, as TorchTitan's does."""
        return "train_step" not in self._rank.methods or any(
            "clip_grad" in name for name in names_in(*self._rank.users_classes)
        )

    def _note_outside_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Refuse a loop that counts steps without ``train_step``. Other updates may only prepare the training."""
        rank = self._rank
        # One update before the first step may be a warm-up. A second at another step number, with no ``train_step``
        # between them, is a loop that trains by itself: no outer step would ever join the replicas.
        if self._outside_update not in (None, rank.step):
            rank.checks.refuse("train", code_checks.NO_TRAIN_STEP)
        self._outside_update = rank.step
        has_gradients = any(each.grad is not None for group in optimizer.param_groups for each in group["params"])
        if has_gradients and self._is_synchronous and rank.shares_shards:
            rank.checks.refuse("train", code_checks.OUTSIDE_UPDATE)

    def _after_update(self, *_: object) -> None:
        if self._in_passes and self._in_users_step:
            self._awaits_batch = False
            self._rank.progress.end_update()

    # Batches ---------------------------------------------------------------------------------------------------------

    def _open_iterator(self, loader: Any, make: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        return self._batches.pulled_from(self._rank.open_iterator(loader, make))

    def _generator(self, data_iterable: Any, *arguments: Any, **keywords: Any) -> Iterator[Any]:
        rank = self._rank
        is_training_data = data_iterable is (rank.dataloader if rank.loop is None else rank.followed_dataloader)
        if is_training_data:
            return self.feed.generator(data_iterable, *arguments, **keywords)
        return self._generate(data_iterable, *arguments, **keywords)

    def _draw(self, next_batch: Callable[[], Any]) -> Any:
        rank = self._rank
        self._draws += 1
        if rank.context is None or threading.current_thread() is not self._thread:
            return next_batch()
        # A user's loop may draw its batch before it calls anything else. The recovery and the copy of the last step
        # must come first. Otherwise that batch would be from the old position, or the copy would count it as trained.
        self._prepare_next_step()
        if self._awaits_batch:
            self._awaits_batch = False
            rank.progress.begin_passes()
        # A synchronous replica heals within its step, so this batch is from a position that it is about to leave.
        is_stale = self._needs_peer_state
        rank.has_stale_batch |= is_stale
        assert rank.context is not None
        if rank.shares_shards and not self._in_passes:
            next_batch = functools.partial(rank.one_pass.own_batch, next_batch)
        # Only the first batch of a step is compared with the peers': one shows whether replicas read the same data. An
        # idle step's filler is from shard 0, and would look like a repeat.
        if self._has_drawn or rank.context.idle or is_stale or not self._batches.are_checked:
            return next_batch()
        self._has_drawn = True
        batch = next_batch()
        self._batches.check(batch)
        return batch
