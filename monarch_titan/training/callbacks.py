"""Callbacks, which run user code in the training loop without a custom trainer."""

from __future__ import annotations

import logging
import pickle
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from monarch_titan import titan
from monarch_titan.runtime.import_path import imported
from monarch_titan.training.sync.global_request import GlobalRequest

if TYPE_CHECKING:
    from monarch_titan.control.events import ReplicaFailed
    from monarch_titan.options.sections import Monarch
    from monarch_titan.training.trainer import MonarchTrainer

logger = logging.getLogger(__name__)


class Callback:
    """Base class of callbacks: override the methods you need. Each rank of each replica has its own instance.

    One replica must not change run-wide state alone. Any rank may call ``end_all``, ``save_all`` and ``set_lr_factor``
    at any time, and all replicas apply the request together after their next outer step.
    """

    trainer: MonarchTrainer
    """Set before ``on_begin``. Not available on the controller."""

    def on_begin(self) -> None:
        """Called before the first step after each start or restart of a replica, once the checkpoint is loaded."""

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
        """Return the state to save in checkpoints and to send to a healing peer."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that ``state_dict`` returned."""

    def log(self, **values: float) -> None:
        """Log custom metrics at the current step to the events, the run's page and the trackers."""
        self.trainer.log(**values)

    def end_all(self) -> None:
        """End all replicas after the next outer step, with a final checkpoint if checkpoints are on."""
        logger.info("%s ends the run", type(self).__name__)
        self.trainer.callbacks.request(ends=True)

    def save_all(self) -> None:
        """Write a checkpoint after the next outer step."""
        self.trainer.callbacks.request(saves=True)

    def set_lr_factor(self, factor: float) -> None:
        """Scale the learning-rate schedule by ``factor`` from the next outer step on, replacing any earlier factor."""
        if not 0 < factor < float("inf"):
            raise ValueError(f"factor must be greater than 0, got {factor}")
        self.trainer.callbacks.request(lr_factor=float(factor))

    @property
    def lr_factor(self) -> float:
        """The current factor on the learning-rate schedule."""
        return self.trainer.callbacks.lr_factor


def load_callback(path: str) -> type[Callback]:
    """Import a callback class. Raises any error of the import, or TypeError if it is not a ``Callback``."""
    callback = imported(path)
    if not (isinstance(callback, type) and issubclass(callback, Callback)):
        raise TypeError("it is not derived from monarch_titan.Callback")
    return callback


def build_callbacks(config: Monarch, paths: Iterable[str]) -> dict[str, Callback]:
    """Instantiate callbacks, keyed by import path."""
    return {path: load_callback(path)(**options(config, path)) for path in paths}


def options(config: Monarch, path: str) -> dict[str, Any]:
    """Return the keyword arguments of a callback."""
    return config.callback_options.get(path.rpartition(".")[2], {})


class CallbackFailed(RuntimeError):
    """A callback raised an exception."""


def call(callbacks: Mapping[str, Callback], method: str, *arguments: Any) -> None:
    """Call a method of each callback in order. Raises CallbackFailed, which names the failing callback."""
    for path, callback in callbacks.items():
        try:
            getattr(callback, method)(*arguments)
        except Exception as error:
            raise CallbackFailed(f"{path}.{method} raised {type(error).__name__}: {error}") from error


class Callbacks:
    """A trainer's callbacks and their pending request to all replicas."""

    def __init__(self, trainer: MonarchTrainer) -> None:
        self._trainer = trainer
        self._callbacks = build_callbacks(trainer.config.monarch, trainer.config.monarch.callbacks)
        for callback in self._callbacks.values():
            callback.trainer = trainer
        self._pending = self._submitted = GlobalRequest()
        self._healed = False
        self.lr_factor = 1.0
        self.ended = False
        """Whether a callback has ended training. Only used by a trainer without peers."""

    def begin(self) -> None:
        """Call ``on_begin``, then the hooks of the outer step that a healing replica has already taken."""
        self.call("on_begin")
        self._call_outer_step_hooks()

    def step(self) -> None:
        """Call the hooks of an inner step, and of the outer step if one followed."""
        if not self._callbacks:
            return
        self.call("on_step")
        self._call_outer_step_hooks()
        if self._trainer.membership is None:
            agreed = self.submit().on_all_ranks(self._trainer.device)
            self.apply(agreed)
            self.ended = agreed.ends

    def _call_outer_step_hooks(self) -> None:
        healed, self._healed = self._healed, False
        if healed:
            self.call("on_heal")
        if (membership := self._trainer.membership) is not None and membership.committed:
            self.call("on_outer_step", membership.manager.current_step())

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
        """Set fields of the pending request."""
        self._pending = replace(self._pending, **fields)

    @property
    def pending(self) -> GlobalRequest:
        """The request that no outer step has applied yet."""
        return self._pending

    def submit(self) -> GlobalRequest:
        """Return the pending request for an outer step. It stays pending until that step commits."""
        self._submitted = self._pending
        return self._submitted

    def apply(self, agreed: GlobalRequest) -> None:
        """Apply the request of a committed outer step, and clear the pending one unless it has changed since."""
        if self._pending == self._submitted:
            self._pending = GlobalRequest()
        if agreed.lr_factor:
            self._set_lr_factor(agreed.lr_factor)

    def _set_lr_factor(self, factor: float) -> None:
        self.lr_factor = factor
        titan.scale_learning_rate(self._trainer.lr_schedulers, factor)

    def state_dict(self) -> dict[str, Any]:
        """Return the state for checkpoints and peers. It is pickled, because a callback may store any object."""
        states = {path: callback.state_dict() for path, callback in self._callbacks.items()}
        return {"lr_factor": self.lr_factor, "states": pickle.dumps(states)}

    def heal(self, state: dict[str, Any]) -> None:
        """Load a peer's state and schedule ``on_heal``."""
        self.load_state_dict(state)
        self._healed = True

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the state. A callback that was added since it was saved keeps its initial state."""
        states = pickle.loads(state["states"])
        for path, callback in self._callbacks.items():
            if path in states:
                callback.load_state_dict(states[path])
        self._set_lr_factor(state["lr_factor"])


class CallbackLogger:
    """A wrapper for TorchTitan's logger that also passes the metrics to the callbacks."""

    def __init__(self, logger: Any, callbacks: Callbacks) -> None:
        self._logger, self._callbacks = logger, callbacks

    def log(self, metrics: dict[str, Any], step: int) -> None:
        self._logger.log(metrics, step)
        self._callbacks.log(metrics)

    def close(self) -> None:
        self._logger.close()
