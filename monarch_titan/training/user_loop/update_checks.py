"""Watches the optimizer steps of a user's code, and refuses those that replicas could not average or recover."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from monarch_titan.installation.stock import is_stock, names_in
from monarch_titan.training import code_checks
from monarch_titan.training.rank_adapter import RankAdapter
from monarch_titan.training.user_loop.phase import Phase


class UpdateChecks:
    """The hooks on the optimizers of one rank. ``phase`` returns that of its loop."""

    def __init__(self, rank: RankAdapter, phase: Callable[[], Phase]) -> None:
        self._rank = rank
        self._phase = phase
        self._is_first_step = True
        self._outside_update: int | None = None
        """The step number at which ``train`` has stepped an optimizer itself, since the last ``train_step``."""

    def note_step_end(self) -> None:
        self._is_first_step = False
        self._outside_update = None

    def follow_all_optimizers(self, stack: contextlib.ExitStack) -> None:
        """Tell training from a user's edits of the weights: it is the step of any optimizer on this thread."""
        thread = threading.current_thread()
        updates: list[contextlib.ExitStack] = []

        def begin(optimizer: torch.optim.Optimizer, *_: object) -> None:
            if threading.current_thread() is thread:
                updates.append(contextlib.ExitStack())
                if (loop := self._rank.loop) is not None:
                    updates[-1].enter_context(loop.sync.edits.watching(False))

        def end(optimizer: torch.optim.Optimizer, *_: object) -> None:
            if threading.current_thread() is thread:
                updates.pop().close()
                self._check_optimizer(optimizer)

        stack.enter_context(register_optimizer_step_pre_hook(begin))
        stack.enter_context(register_optimizer_step_post_hook(end))

    def _check_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Refuse a further optimizer of the model's weights in the first step, if nothing can save its state."""
        rank = self._rank
        if not self._is_first_step or self._phase() not in Phase.STEP or not any(optimizer.state.values()):
            return
        is_known = any(optimizer is each for each in (rank.optimizers, *rank.optimizers.optimizers))
        if is_known or rank.loop is None or rank.loop.user_state.has_own_objects or not is_stock(type(rank.optimizers)):
            return
        weights = {id(each) for model in rank.model_parts for each in model.parameters()}
        if not weights.isdisjoint(map(id, optimizer.state)):
            rank.checks.refuse("train_step", code_checks.LOST_OPTIMIZER)

    def before_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Check the step of one of the trainer's own optimizers."""
        rank = self._rank
        phase = self._phase()
        if phase in Phase.BEFORE_BATCH | Phase.PASSES and self._must_average and self._clips:
            rank.checks.refuse("train_step", code_checks.LATE_AVERAGE)
        # A user's loop updates the weights by itself, which no replica averages. An update in the lines around
        # ``super().train_step()``, or after the last step, is ordinary code. Loading an optimizer's state takes a step
        # with lr = 0, which is no training.
        is_between_steps = "train" in rank.code.methods and phase not in Phase.STEP | Phase.OVER
        if not (is_between_steps and any(group.get("lr") for group in optimizer.param_groups)):
            return
        # One update before the first step may be a warm-up. A second at another step number, with no ``train_step``
        # between them, is a loop that trains by itself: no outer step would ever join the replicas.
        if self._outside_update not in (None, rank.step):
            rank.checks.refuse("train", code_checks.NO_TRAIN_STEP)
        self._outside_update = rank.step
        has_gradients = any(each.grad is not None for group in optimizer.param_groups for each in group["params"])
        if has_gradients and self._must_average:
            rank.checks.refuse("train", code_checks.OUTSIDE_UPDATE)

    @property
    def _must_average(self) -> bool:
        """Whether the replicas would differ after an update from gradients that they have not averaged."""
        return self._rank.shares_shards and self._rank.loop is not None and self._rank.loop.sync.averages_gradients

    @functools.cached_property
    def _clips(self) -> bool:
        """Whether a step with its own passes clips its gradients, as TorchTitan's does."""
        code = self._rank.code
        return "train_step" not in code.methods or any("clip_grad" in name for name in names_in(*code.classes))
