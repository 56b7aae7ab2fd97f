"""Calls the hooks of one rank's callbacks, each once for its step, and saves their state."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from typing import Any

from monarch_titan.errors import CallbackFailed
from monarch_titan.options.sections import Monarch
from monarch_titan.rank.progress import ProgressTracker, TimeCategory
from monarch_titan.rank.state_parts import StatePart, StateScope, attribute
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.training.callback import Callback
from monarch_titan.training.callbacks import build_callbacks, call
from monarch_titan.training.recovery import pickles
from monarch_titan.training.recovery.loaded_state import loading_again

CALLBACKS = "callbacks"
"""The name of the callbacks' part of the state."""

MAY_EDIT = ("on_begin", "on_heal", "on_step", "on_outer_step", "on_log", "on_validation")
"""The hooks that may edit the weights during training."""

SHARDS = "callback_shards"
"""The name of the part with a hash of each callback's tensors. If the ranks differ in it, no other ranks can resume."""


def _overrides(callback: Callback, hook: str) -> bool:
    return getattr(getattr(callback, hook), "__func__", None) is not getattr(Callback, hook)


class CallbackRunner:
    """The callbacks of one rank. ``trainer`` is only handed on to them."""

    def __init__(self, config: Monarch, clock: StepClock, trainer: object) -> None:
        self._clock = clock
        self._after_untrained: Callable[[str], None] = lambda _: None
        self._trained_step = 0
        self._callbacks = build_callbacks(config, config.callbacks)
        self.has_any = bool(self._callbacks)
        for callback in self._callbacks.values():
            callback.trainer = trainer
        self._overridden = {
            hook: {path for path, each in self._callbacks.items() if _overrides(each, hook)} for hook in MAY_EDIT
        }
        self._running: Callable[[], AbstractContextManager[None]] = contextlib.nullcontext
        self._healed = False
        self._seen_step = self._seen_outer_step = 0
        """The last numbers for which the hooks have run."""
        self._loaded: dict[str, Callable[[], Any]] = {}
        """For each callback whose ``on_begin`` is still to come, a function that returns its saved state anew."""
        self._registered: dict[str, set[str]] = {}
        """The entries of ``checkpointer.states`` that each callback has added in ``on_setup``."""
        self.has_begun = False

    def parts(self) -> list[StatePart]:
        return [
            StatePart(
                CALLBACKS, StateScope.ALL, self._save, self.load_state_dict, heal=self.heal, template=self._template
            ),
            StatePart(SHARDS, StateScope.CHECKPOINT, self._tensor_hashes, lambda _: None, template=lambda _: {}),
            attribute("seen_step", StateScope.SHARED, self, "_seen_step"),
            attribute("seen_outer_step", StateScope.SHARED, self, "_seen_outer_step"),
        ]

    def with_state(self) -> dict[str, Callback]:
        """Return the callbacks that have a ``state_dict`` of their own, by path."""
        return {path: each for path, each in self._callbacks.items() if _overrides(each, "state_dict")}

    def overrides(self, hook: str) -> bool:
        """Return whether any callback has its own version of a hook of ``MAY_EDIT``."""
        return bool(self._overridden[hook])

    # The hooks, in the order of their calls --------------------------------------------------------------------------

    def set_up(self, states: Callable[[], Collection[str]]) -> set[str]:
        """Call ``on_setup``, and return the names that it has added to the checkpointer's ``states``."""
        for path, callback in self._callbacks.items():
            before = set(states())
            call({path: callback}, "on_setup")
            self._registered[path] = set(states()) - before
        return set().union(*self._registered.values())

    def start(
        self,
        outer_step: int,
        running: Callable[[], AbstractContextManager[None]],
        after_untrained: Callable[[str], None],
    ) -> None:
        """Note that the checkpoint is loaded, whose step and outer step have had their hooks.

        Args:
            running: returns the context of the hooks that may edit the weights.
            after_untrained: called after the ``on_step`` of a step without a forward pass, with its error or "".
        """
        self._seen_step = self._clock.step
        self._seen_outer_step = outer_step
        self._running = running
        self._after_untrained = after_untrained

    def begin(self, keeping: Callable[[set[str]], AbstractContextManager[Any]] = contextlib.nullcontext) -> None:
        """Call ``on_begin``, once. ``keeping`` restores the entries of ``checkpointer.states`` that it gets."""
        self.has_begun = True
        for path, callback in self._callbacks.items():
            if path in self._overridden["on_begin"]:
                read = self._loaded.pop(path, None)
                own_state = contextlib.nullcontext() if read is None else loading_again(callback, read)
                with self._running(), keeping(self._registered.get(path, set())), own_state:
                    call({path: callback}, "on_begin")

    def follow(self, outer_step: int | None) -> None:
        """Call the hooks of a healing, of the present step and of its outer step, if any, unless they have run."""
        clock = self._clock
        if clock.went_back and clock.lost_edits and clock.step:
            # The window from step 100 is dropped with an edit of the weights. The hooks that made it run again.
            self._on_step()
            self._call_watched("on_outer_step", self._seen_outer_step)
            return
        self.follow_step()
        if outer_step is not None and outer_step > self._seen_outer_step:
            self._seen_outer_step = outer_step
            self._call_watched("on_outer_step", outer_step)

    def follow_step(self) -> None:
        """Call ``on_heal`` if this replica has healed, and ``on_step`` unless the present step has had it."""
        if self._healed:
            self._healed = False
            self._call_watched("on_heal")
        # After a dropped window, the steps 101 to 120 come again. A moving average would count them twice.
        if self._clock.step > self._seen_step:
            self._on_step()

    def note_passes(self) -> None:
        """Note that this replica runs the model in the present step."""
        self._trained_step = self._clock.step

    def _on_step(self) -> None:
        self._seen_step = self._clock.step
        if self._trained_step == self._clock.step or not self._overridden["on_step"]:
            self._call_watched("on_step")
            return
        # A skipped step has no forward pass, so a hook that needs activations may raise. A restart would not help.
        errors = [""]
        with self._running():
            for path, callback in self._callbacks.items():
                try:
                    call({path: callback}, "on_step")
                except CallbackFailed as error:
                    errors.append(str(error))
        self._after_untrained(errors[-1])

    def _call_watched(self, hook: str, *arguments: Any) -> None:
        if self._overridden[hook]:
            with self._running():
                self.call(hook, *arguments)

    def call(self, method: str, *arguments: Any) -> None:
        """Call a method of each callback."""
        call(self._callbacks, method, *arguments)

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Pass TorchTitan's metrics to the callbacks, but not the metrics that they log themselves."""
        if (loss := metrics.get("validation_metrics/loss")) is not None:
            self._call_watched("on_validation", float(loss))
        elif "loss_metrics/global_avg_loss" in metrics and not self._clock.is_repeated_step:
            self._call_watched("on_log", metrics)

    def _save(self) -> dict[str, Any]:
        """Return the state, or nothing without callbacks. A factor on the learning rate outlasts its callback."""
        return self.state_dict() if self._callbacks or self._clock.lr_factor != 1.0 else {}

    def _template(self, keys: Collection[str]) -> dict[str, Any]:
        tensors = {key.removeprefix("tensors."): b"" for key in keys if key.startswith("tensors.")}
        return {"lr_factor": 1.0, "states": b"", "tensors": tensors}

    def state_dict(self) -> dict[str, Any]:
        """Return the state for checkpoints and peers. It is pickled, because a callback may store any object."""
        states, tensors = pickles.dumps(self._states())
        return {"lr_factor": self._clock.lr_factor, "states": states, "tensors": tensors}

    def _states(self) -> dict[str, Any]:
        # Before its on_begin, a callback may lack the attributes that it returns.
        callbacks = self._callbacks.items()
        return {path: self._loaded[path]() if path in self._loaded else each.state_dict() for path, each in callbacks}

    def _tensor_hashes(self) -> dict[str, int]:
        return {path: found for path, state in self._states().items() if (found := pickles.hash_of_tensors(state))}

    def heal(self, state: dict[str, Any]) -> None:
        """Load a peer's state and schedule ``on_heal``."""
        self.load_state_dict(state)
        self._healed = True

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the state. A callback that was added since it was saved keeps its initial state."""
        read = functools.partial(pickles.loads, state["states"], dict(state.get("tensors", {}))) if state else dict
        states = read()
        for path, callback in self._callbacks.items():
            if path in states and not self.has_begun and path in self._overridden["on_begin"]:
                self._loaded[path] = lambda path=path: read()[path]
                with contextlib.suppress(Exception):  # it may fill a tensor that on_begin creates; a second try raises
                    callback.load_state_dict(states[path])
            elif path in states:
                callback.load_state_dict(states[path])
        self._clock.set_lr_factor(state.get("lr_factor", 1.0))


class CallbackLogger:
    """A wrapper for TorchTitan's logger that also passes the metrics to the callbacks."""

    def __init__(self, logger: Any, callbacks: CallbackRunner, progress: ProgressTracker) -> None:
        self._logger = logger
        self._callbacks = callbacks
        self._progress = progress

    def log(self, metrics: dict[str, Any], step: int) -> None:
        # TorchTitan logs within its step.
        with self._progress.spending(TimeCategory.USER_CODE), self._progress.in_users_code():
            self._logger.log(metrics, step)
            self._callbacks.log(metrics)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_logger"), name)
