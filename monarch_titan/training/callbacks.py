"""Callbacks, which run user code in the training loop without a custom trainer."""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias

from monarch_titan.errors import CallbackFailed
from monarch_titan.runtime.import_path import imported, path_of
from monarch_titan.stock import with_users_line
from monarch_titan.titan.trainer import ADAPTER
from monarch_titan.training.clock import Clock
from monarch_titan.training.progress import Progress, TimeCategory
from monarch_titan.training.state import pickles
from monarch_titan.training.state.erased import Values, erased, values_of
from monarch_titan.training.state.parts import Part, Use

if TYPE_CHECKING:
    from monarch_titan.control.events import ReplicaFailed
    from monarch_titan.options.sections import Monarch

logger = logging.getLogger(__name__)

CALLBACKS = "callbacks"
"""The name of the callbacks' part of the state."""

DURING_TRAINING = ("on_step", "on_log", "on_validation", "on_outer_step", "on_heal", "on_end")

ERASES_STATE = (
    "replaces {path} of the callback's state, which had just been loaded, so each restart erases it: create it in "
    "on_setup, or in on_begin only if no state was loaded"
)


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
        """Called before the first step after each start or restart of a replica, once its state is recovered."""

    def on_step(self) -> None:
        """Called on every rank after each inner step."""

    def on_log(self, metrics: Mapping[str, float]) -> None:
        """Called whenever TorchTitan logs, on the first rank that knows the loss.

        The metrics, such as ``loss_metrics/global_avg_loss``, cover this replica only.
        """

    def on_validation(self, loss: float) -> None:
        """Called after a validation with this replica's mean loss, on the same rank as ``on_log``."""

    def on_outer_step(self, outer_step: int) -> None:
        """Called on every rank after an outer step has committed and synchronised the parameters."""

    def on_heal(self) -> None:
        """Called on every rank after this replica has loaded a peer's state, including that of the callbacks."""

    def on_end(self) -> None:
        """Called on every rank after the last step."""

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
        """End all replicas after the next outer step, with a final checkpoint if checkpoints are on."""
        logger.info("%s ends the run", type(self).__name__)
        _rank(self.trainer).callbacks.request(ends=True)

    def save_all(self) -> None:
        """Write a checkpoint after the next outer step."""
        _rank(self.trainer).callbacks.request(saves=True)

    def set_lr_factor(self, factor: float) -> None:
        """Scale the learning-rate schedule by ``factor`` from the next outer step on, replacing any earlier factor."""
        if not 0 < factor < float("inf"):
            raise ValueError(f"factor must be greater than 0, got {factor}")
        _rank(self.trainer).callbacks.request(lr_factor=float(factor))

    @property
    def lr_factor(self) -> float:
        """The current factor on the learning-rate schedule."""
        return _rank(self.trainer).callbacks.lr_factor


def _rank(trainer: Any) -> Any:
    """Return the trainer's ``Rank``, whose attributes a user's subclass of the trainer cannot shadow.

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


def unknown_hooks(callback: type[Callback]) -> list[str]:
    """List the methods that are named like hooks, but that neither the run nor the class's own methods call."""
    members = [member for base in callback.__mro__ for member in vars(base).values()]
    functions = [inspect.unwrap(member) for member in members if inspect.isfunction(member)]
    codes = [function.__code__ for function in functions if inspect.isfunction(function)]
    used = {name for code in codes for name in code.co_names if name != code.co_name}  # not super().on_train_end()
    named = [name for name in dir(callback) if name.startswith("on_") and callable(getattr(callback, name))]
    return [name for name in named if not hasattr(Callback, name) and name not in used]


def _state_values(state_dict: Callable[[], object]) -> Values:
    """Return the values of a state, or none. They serve only a warning, which must not fail a restart."""
    try:
        return values_of(state_dict())
    except Exception:  # noqa: BLE001 (before on_begin, a callback may lack an attribute that it returns)
        return {}


class Callbacks:
    """The callbacks of one rank. ``trainer`` is only handed on to them, and ``warn`` takes a method and a text."""

    def __init__(self, config: Monarch, clock: Clock, trainer: object, warn: Callable[[str, str], None]) -> None:
        self._clock = clock
        self._warn = warn
        self._callbacks = build_callbacks(config, config.callbacks)
        for callback in self._callbacks.values():
            callback.trainer = trainer
        self._healed = False
        self._loaded: dict[str, Values] = {}
        """The loaded state of each callback whose ``on_begin`` is still to come."""
        self._has_begun = False

    def parts(self) -> list[Part]:
        """Return their part of the state."""
        return [Part(CALLBACKS, Use.ALL, self._save, self.load_state_dict, heal=self.heal, template=self._template)]

    def follow(self, outer_step: int) -> None:
        """Call the hooks of the healing and the outer step that came before ``on_begin`` or ``on_step``."""
        healed = self._healed
        self._healed = False
        if healed:
            self.call("on_heal")
        if self._clock.committed:
            self.call("on_outer_step", outer_step)

    def begin(self) -> None:
        """Call ``on_begin``, and warn of each callback in which that erases a part of the loaded state."""
        self._has_begun = True
        for path, callback in self._callbacks.items():
            loaded = self._loaded.pop(path, None)
            before = {} if loaded is None else _state_values(callback.state_dict)
            call({path: callback}, "on_begin")
            if loaded is not None and (paths := erased(loaded, before, _state_values(callback.state_dict))):
                self._warn(f"{path}.on_begin", ERASES_STATE.format(path=paths[0].partition("]")[0] + "]"))

    def call(self, method: str, *arguments: Any) -> None:
        """Call a method of each callback."""
        call(self._callbacks, method, *arguments)

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Pass TorchTitan's metrics to the callbacks, but not the metrics that they log themselves."""
        if (loss := metrics.get("validation_metrics/loss")) is not None:
            self.call("on_validation", float(loss))
        elif "loss_metrics/global_avg_loss" in metrics:
            self.call("on_log", metrics)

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
        states, tensors = pickles.dumps({path: callback.state_dict() for path, callback in self._callbacks.items()})
        return {"lr_factor": self.lr_factor, "states": states, "tensors": tensors}

    def heal(self, state: dict[str, Any]) -> None:
        """Load a peer's state and schedule ``on_heal``."""
        self.load_state_dict(state)
        self._healed = True

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the state. A callback that was added since it was saved keeps its initial state."""
        states = pickles.loads(state["states"], state.get("tensors", {})) if state else {}
        for path, callback in self._callbacks.items():
            if path in states:
                if not self._has_begun and getattr(callback.on_begin, "__func__", None) is not Callback.on_begin:
                    self._loaded[path] = _state_values(functools.partial(states.get, path))
                callback.load_state_dict(states[path])
        self._clock.set_lr_factor(state.get("lr_factor", 1.0))


class CallbackLogger:
    """A wrapper for TorchTitan's logger that also passes the metrics to the callbacks."""

    def __init__(self, logger: Any, callbacks: Callbacks, progress: Progress) -> None:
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
