"""Callbacks, which run user code in the training loop without a custom trainer."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from monarch_titan.errors import CallbackFailed
from monarch_titan.installation.stock import names_in, with_users_line
from monarch_titan.rank.progress import ProgressTracker, TimeCategory
from monarch_titan.rank.state_parts import StatePart, StateScope
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.runtime.import_path import imported, path_of
from monarch_titan.titan.base_adapter import ADAPTER
from monarch_titan.training.recovery import pickles
from monarch_titan.training.recovery.loaded_state import loading_again

if TYPE_CHECKING:
    from monarch_titan.control.events import ReplicaFailed
    from monarch_titan.options.sections import Monarch

logger = logging.getLogger(__name__)

CALLBACKS = "callbacks"
"""The name of the callbacks' part of the state."""

DURING_TRAINING = ("on_step", "on_log", "on_validation", "on_outer_step", "on_heal", "on_end")

MAY_EDIT = ("on_begin", "on_heal", "on_step", "on_outer_step", "on_log", "on_validation")
"""The hooks that may edit the weights during training."""

SHARDS = "callback_shards"
"""The name of the part with a hash of each callback's tensors. If the ranks differ in it, no other ranks can resume."""


class Callback:
    """Base class of callbacks: override the methods you need. Each rank of each replica has its own instance.

    One replica must not change run-wide state alone. Any rank may call ``end_all``, ``save_all`` and ``set_lr_factor``
    at any time, and all replicas apply the request together after their next outer step.
    """

    trainer: Any
    """The rank's ``MonarchTrainer``. Set before ``on_setup``. Not available on the controller."""

    def on_setup(self) -> None:
        """Called on every rank at each start or restart, with the model built, before any state is loaded.

        Create the tensors of the callback's state here. The weights are still random, even if the run starts from
        trained ones.
        """

    def on_begin(self) -> None:
        """Called before the first step after each start or restart of a replica, once its state is recovered.

        A saved state is loaded again afterwards, so it wins over what this method sets.
        """

    def on_step(self) -> None:
        """Called on every rank after each inner step, also for one that this replica skips without a forward pass."""

    def on_log(self, metrics: Mapping[str, float]) -> None:
        """Called whenever TorchTitan logs, on the first rank that knows the loss.

        The metrics, such as ``loss_metrics/global_avg_loss``, cover this replica only.
        """

    def on_validation(self, loss: float) -> None:
        """Called after a validation with this replica's mean loss, on the same rank as ``on_log``."""

    def on_outer_step(self, outer_step: int) -> None:
        """Called on every rank after an outer step has committed and synchronised the parameters.

        A replica without fault tolerance calls it every ``fault_tolerance.sync_steps`` steps, and after its last one.
        """

    def on_heal(self) -> None:
        """Called on every rank after this replica has loaded a peer's state, including that of the callbacks."""

    def on_end(self) -> None:
        """Called on every rank after the last step.

        The run fails if a replica misses it that was not given up earlier. The same command then repeats it in all.
        """

    def on_failure(self, failure: ReplicaFailed) -> None:
        """Called on the controller, in a separate thread, when a replica has failed."""

    def on_replicas(self, wanted: int) -> None:
        """Called on the controller when the target number of replicas changes."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state to save in checkpoints, on disk and in memory, and to send to a healing peer."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that ``state_dict`` returned."""

    def log(self, **values: float) -> None:
        """Log custom metrics at the current step to the events, the run's page and the trackers."""
        rank = _rank(self.trainer)
        (rank.log if rank is self.trainer else rank.log_for_callback)(**values)

    def end_all(self) -> None:
        """End all replicas after the next outer step, with a final checkpoint. The same command does not train on."""
        logger.info("%s ends the run", type(self).__name__)
        _rank(self.trainer).callbacks.request(ends=True, finishes=True)

    def save_all(self) -> None:
        """Write a checkpoint after the next outer step."""
        _rank(self.trainer).callbacks.request(saves=True)

    def set_lr_factor(self, factor: float) -> None:
        """Scale the learning-rate schedule by ``factor`` from the next outer step on, replacing any earlier factor.

        If replicas ask for different factors, that of the lowest-numbered one applies.
        """
        if not 0 < factor < float("inf"):
            raise ValueError(f"factor must be greater than 0, got {factor}")
        _rank(self.trainer).callbacks.request(lr_factor=float(factor))

    @property
    def lr_factor(self) -> float:
        """The current factor on the learning-rate schedule."""
        return _rank(self.trainer).callbacks.lr_factor


def _rank(trainer: Any) -> Any:
    """Return the trainer's ``RankAdapter``, whose attributes a user's subclass of the trainer cannot shadow.

    A user's test may pass one fake object as both trainer and rank. That object is returned as it is.
    """
    return vars(trainer).get(ADAPTER, trainer)


Entry: TypeAlias = "str | type[Callback] | Callback"
"""An item of ``monarch.callbacks``."""


def load_callback(path: Entry) -> type[Callback]:
    """Return the class of a callback. Raises any error of its import, or TypeError if it is not a ``Callback``."""
    if isinstance(path, str):
        callback = imported(path)
    elif isinstance(path, Callback):
        callback = type(path)
    else:
        callback = path
    if not (isinstance(callback, type) and issubclass(callback, Callback)):
        raise TypeError("it is not derived from monarch_titan.Callback")
    return callback


def overriding(entries: Iterable[Entry], *methods: str) -> list[Entry]:
    """Return the callbacks that override any of these methods."""
    return [
        entry
        for entry in entries
        if any(getattr(load_callback(entry), name) is not getattr(Callback, name) for name in methods)
    ]


def build_callbacks(config: Monarch, paths: Iterable[Entry]) -> dict[str, Callback]:
    """Instantiate callbacks, keyed by import path. Further objects of the same class also get a number."""
    built: dict[str, Callback] = {}
    for entry in paths:
        path = path_of(entry)
        if isinstance(entry, Callback):
            count = sum(type(each) is type(entry) for each in built.values())
            built[f"{path}[{count}]" if count else path] = entry
        else:
            built[path] = load_callback(entry)(**options(config, path))
    return built


def options(config: Monarch, path: str) -> dict[str, Any]:
    """Return the keyword arguments of a callback."""
    return config.callback_options.get(path.rpartition(".")[2], {})


def call(callbacks: Mapping[str, Callback], method: str, *arguments: Any) -> None:
    """Call a method of each callback in order. Raises CallbackFailed, which names the failing callback.

    During training, ``sys.exit(0)`` stands for ``end_all``.
    """
    for path, callback in callbacks.items():
        try:
            getattr(callback, method)(*arguments)
        except SystemExit as exit_:
            if exit_.code or method not in DURING_TRAINING:
                raise
            callback.end_all()  # one rank cannot leave alone, and the last step has yet to be saved
        except Exception as error:
            raise CallbackFailed(f"{path}.{method} raised {with_users_line(error, is_users=True)}") from error


def unknown_hooks(callback: type[Callback], callers: Iterable[type]) -> list[str]:
    """List the methods that are named like hooks, but that neither the run, the class itself nor ``callers`` call."""
    used = names_in(*callback.__mro__, *callers)
    named = [name for name in dir(callback) if name.startswith("on_") and callable(getattr(callback, name))]
    prefixes = tuple(each for each in used if each.startswith("on_") and each.endswith("_"))  # f"on_{phase}"
    return [name for name in named if not (hasattr(Callback, name) or name in used or name.startswith(prefixes))]


def _overrides(callback: Callback, hook: str) -> bool:
    return getattr(getattr(callback, hook), "__func__", None) is not getattr(Callback, hook)


class _Seen(NamedTuple):
    """The last numbers for which the hooks have run."""

    step: int
    outer_step: int


class CallbackRunner:
    """The callbacks of one rank.

    Args:
        trainer: is only handed on to them.
        after_untrained: called after the ``on_step`` of a step without a forward pass, with its error or "".
    """

    def __init__(
        self,
        config: Monarch,
        clock: StepClock,
        trainer: object,
        after_untrained: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._clock = clock
        self._after_untrained = after_untrained
        self._trained_step = 0
        self._callbacks = build_callbacks(config, config.callbacks)
        self.configured = {path: options(config, path) for path in self._callbacks}
        """The import path of each callback -> its options."""
        for callback in self._callbacks.values():
            callback.trainer = trainer
        self._overridden = {
            hook: {path for path, each in self._callbacks.items() if _overrides(each, hook)} for hook in MAY_EDIT
        }
        self._running: Callable[[], AbstractContextManager[None]] = contextlib.nullcontext
        self._healed = False
        self._seen = _Seen(0, 0)
        self._loaded: dict[str, Callable[[], Any]] = {}
        """For each callback whose ``on_begin`` is still to come, a function that returns its saved state anew."""
        self._registered: dict[str, set[str]] = {}
        """The entries of ``checkpointer.states`` that each callback has added in ``on_setup``."""
        self._has_begun = False

    def parts(self) -> list[StatePart]:
        """Return their parts of the state."""
        return [
            StatePart(
                CALLBACKS, StateScope.ALL, self._save, self.load_state_dict, heal=self.heal, template=self._template
            ),
            StatePart(SHARDS, StateScope.CHECKPOINT, self._tensor_hashes, lambda _: None, template=lambda _: {}),
            StatePart("seen_by_callbacks", StateScope.SHARED, lambda: tuple(self._seen), self._load_seen),
        ]

    def _load_seen(self, seen: tuple[int, int]) -> None:
        self._seen = _Seen(*seen)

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

    def start(self, outer_step: int, running: Callable[[], AbstractContextManager[None]]) -> None:
        """Note that the checkpoint is loaded. ``running`` gives the context of the hooks that may edit the weights."""
        self._seen = _Seen(self._clock.step, outer_step)
        self._running = running

    def begin(self, keeping: Callable[[set[str]], AbstractContextManager[Any]] = contextlib.nullcontext) -> None:
        """Call ``on_begin``, once. ``keeping`` guards some entries of the checkpointer's ``states`` against it."""
        if self._has_begun:
            return
        self._has_begun = True
        for path, callback in self._callbacks.items():
            if path in self._overridden["on_begin"]:
                read = self._loaded.pop(path, None)
                own_state = contextlib.nullcontext() if read is None else loading_again(callback, read)
                with self._running(), keeping(self._registered.get(path, set())), own_state:
                    call({path: callback}, "on_begin")

    def follow(self, outer_step: int | None) -> None:
        """Call the hooks of a healing, of the present step and of its outer step, if any, unless they have run."""
        clock = self._clock
        seen = self._seen
        if clock.went_back and clock.lost_edits and clock.step:
            # The window from step 100 is dropped with an edit of the weights. The hooks that made it run again.
            self._on_step()
            self._call_watched("on_outer_step", seen.outer_step)
            return
        self.follow_step()
        if outer_step is not None and outer_step > seen.outer_step:
            self._seen = _Seen(self._seen.step, outer_step)
            self._call_watched("on_outer_step", outer_step)

    def follow_step(self) -> None:
        """Call the first two of those."""
        if self._healed:
            self._healed = False
            self._call_watched("on_heal")
        # After a dropped window, the steps 101 to 120 come again. A moving average would count them twice.
        if self._clock.step > self._seen.step:
            self._on_step()

    def note_passes(self) -> None:
        """Note that this replica runs the model in the present step."""
        self._trained_step = self._clock.step

    def _on_step(self) -> None:
        self._seen = _Seen(self._clock.step, self._seen.outer_step)
        if self._trained_step == self._clock.step or not self._overridden["on_step"]:
            self._call_watched("on_step")
            return
        # A hook may divide by the number of this step's activations. After a restart, it would fail at the next skip.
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

    def request(self, **fields: Any) -> None:
        """Set fields of the request that all replicas apply after their next outer step."""
        self._clock.request(**fields)

    @property
    def lr_factor(self) -> float:
        return self._clock.lr_factor

    def _save(self) -> dict[str, Any]:
        """A learning-rate factor persists, even if the run is resumed without callbacks."""
        return self.state_dict() if self._callbacks or self.lr_factor != 1.0 else {}

    def _template(self, keys: Collection[str]) -> dict[str, Any]:
        tensors = {key.removeprefix("tensors."): b"" for key in keys if key.startswith("tensors.")}
        return {"lr_factor": 1.0, "states": b"", "tensors": tensors}

    def state_dict(self) -> dict[str, Any]:
        """Return the state for checkpoints and peers. It is pickled, because a callback may store any object."""
        states, tensors = pickles.dumps(self._states())
        return {"lr_factor": self.lr_factor, "states": states, "tensors": tensors}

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
            if path in states and not self._has_begun and path in self._overridden["on_begin"]:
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
