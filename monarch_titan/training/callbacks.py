"""A user's own code at the places of the training loop where it is wanted, without a trainer of one's own."""

from __future__ import annotations

import pickle
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from monarch_titan import titan
from monarch_titan.control.import_path import imported
from monarch_titan.training.global_request import GlobalRequest

if TYPE_CHECKING:
    from monarch_titan.control.events import ReplicaFailed
    from monarch_titan.options.sections import Monarch
    from monarch_titan.training.trainer import MonarchTrainer


class Callback:
    """Base of callbacks: override what you need. Each rank of each replica has one of its own.

    What concerns all replicas is not to be changed by one alone: ``end_all``, ``save_all`` and ``set_lr_factor`` may be
    called by any rank at any time, and all replicas do it together after their next outer step.
    """

    trainer: MonarchTrainer
    """There before ``on_begin``; not on the controller."""

    def on_begin(self) -> None:
        """Before the first step of each life of a replica; its checkpoint was loaded."""

    def on_step(self) -> None:
        """After each inner step, on every rank."""

    def on_log(self, metrics: Mapping[str, float]) -> None:
        """Whenever TorchTitan logs, on the first rank that knows the loss: ``loss_metrics/global_avg_loss`` and others,
        all of them the replica's own."""

    def on_validation(self, loss: float) -> None:
        """After a validation, on the same rank: the mean loss of what the replica has validated."""

    def on_outer_step(self, outer_step: int) -> None:
        """After an outer step that committed, on every rank: parameters are now those of all replicas."""

    def on_heal(self) -> None:
        """After this replica has taken a peer's state, that of its callbacks included, on every rank."""

    def on_end(self) -> None:
        """After the last step, on every rank."""

    def on_failure(self, failure: ReplicaFailed) -> None:
        """On the controller, in a thread of its own: a replica has failed."""

    def on_replicas(self, wanted: int) -> None:
        """On the controller: another number of replicas is wanted from now on."""

    def state_dict(self) -> dict[str, Any]:
        """What is saved with the replica's checkpoints and given to a peer that heals."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take it back."""

    def log(self, **values: float) -> None:
        """Have numbers of your own in events, on the page and in the trackers, under the present step."""
        self.trainer.log(**values)

    def end_all(self) -> None:
        """End all replicas after the next outer step, with a last checkpoint."""
        self.trainer.callbacks.ask(ends=True)

    def save_all(self) -> None:
        """Write a checkpoint after the next outer step."""
        self.trainer.callbacks.ask(saves=True)

    def set_lr_factor(self, factor: float) -> None:
        """Multiply the schedule of the learning rate by this from the next outer step on, instead of by what was set
        before."""
        if not 0 < factor < float("inf"):
            raise ValueError(f"factor must be greater than 0, got {factor}")
        self.trainer.callbacks.ask(lr_factor=float(factor))

    @property
    def lr_factor(self) -> float:
        """What the schedule is multiplied by now."""
        return self.trainer.callbacks.lr_factor


def load_callback(path: str) -> type[Callback]:
    """The class at an import path. Raises what importing it does, and TypeError where it is none."""
    callback = imported(path)
    if not (isinstance(callback, type) and issubclass(callback, Callback)):
        raise TypeError("it is not derived from monarch_titan.Callback")
    return callback


def build_callbacks(config: Monarch, paths: Iterable[str]) -> dict[str, Callback]:
    """Callbacks of a run, by their import path."""
    return {path: load_callback(path)(**options(config, path)) for path in paths}


def options(config: Monarch, path: str) -> dict[str, Any]:
    """The keyword arguments of a callback."""
    return config.callback_options.get(path.rpartition(".")[2], {})


class CallbackFailed(RuntimeError):
    """A callback has raised."""


def call(callbacks: Mapping[str, Callback], method: str, *arguments: Any) -> None:
    """Call a method of each, in order. Raises CallbackFailed, which names the one that raised."""
    for path, callback in callbacks.items():
        try:
            getattr(callback, method)(*arguments)
        except Exception as error:
            raise CallbackFailed(f"{path}.{method} raised {type(error).__name__}: {error}") from error


class Callbacks:
    """Those of a trainer, and what they have asked for that is not decided yet."""

    def __init__(self, trainer: MonarchTrainer) -> None:
        self._trainer = trainer
        self._each = build_callbacks(trainer.config.monarch, trainer.config.monarch.callbacks)
        for callback in self._each.values():
            callback.trainer = trainer
        self._asked = self._told = GlobalRequest()
        self._healed = False
        self.lr_factor = 1.0
        self.ended = False
        """Whether a trainer without peers is to end."""

    def begin(self) -> None:
        """Before the first step of this life; one that heals has been in an outer step already."""
        self.call("on_begin")
        self._tell_outer_step()

    def step(self) -> None:
        """After an inner step, which may have ended with an outer one."""
        if not self._each:
            return
        self.call("on_step")
        self._tell_outer_step()
        if self._trainer.membership is None:
            agreed = self.tell().on_all_ranks(self._trainer.device)
            self.decided(agreed)
            self.ended = agreed.ends

    def _tell_outer_step(self) -> None:
        healed, self._healed = self._healed, False
        if healed:
            self.call("on_heal")
        if (membership := self._trainer.membership) is not None and membership.committed:
            self.call("on_outer_step", membership.manager.current_step())

    def call(self, method: str, *arguments: Any) -> None:
        """Call a method of each."""
        call(self._each, method, *arguments)

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Show them what TorchTitan logs; not what they log themselves."""
        if (loss := metrics.get("validation_metrics/loss")) is not None:
            self.call("on_validation", float(loss))
        elif "loss_metrics/global_avg_loss" in metrics:
            self.call("on_log", metrics)

    def ask(self, **wishes: Any) -> None:
        """Wish something of all replicas."""
        self._asked = replace(self._asked, **wishes)

    def tell(self) -> GlobalRequest:
        """What has been asked for so far; it is remembered until it is agreed on."""
        self._told = self._asked
        return self._told

    def decided(self, agreed: GlobalRequest) -> None:
        """Do what all have agreed on, in an outer step that committed, and forget what was told for it."""
        if self._asked == self._told:
            self._asked = GlobalRequest()
        if agreed.lr_factor:
            self._set_lr_factor(agreed.lr_factor)

    def _set_lr_factor(self, factor: float) -> None:
        self.lr_factor = factor
        titan.scale_learning_rate(self._trainer.lr_schedulers, factor)

    def state_dict(self) -> dict[str, Any]:
        """For checkpoints and peers: bytes, because a callback's state may be anything."""
        states = {path: callback.state_dict() for path, callback in self._each.items()}
        return {"lr_factor": self.lr_factor, "states": pickle.dumps(states)}

    def heal(self, state: dict[str, Any]) -> None:
        """Take a peer's."""
        self.load_state_dict(state)
        self._healed = True

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take it; a callback that the run did not have then keeps its own."""
        states = pickle.loads(state["states"])
        for path, callback in self._each.items():
            if path in states:
                callback.load_state_dict(states[path])
        self._set_lr_factor(state["lr_factor"])


class CallbackLogger:
    """A logger that shows callbacks what it is given."""

    def __init__(self, logger: Any, callbacks: Callbacks) -> None:
        self._logger, self._callbacks = logger, callbacks

    def log(self, metrics: dict[str, Any], step: int) -> None:
        self._logger.log(metrics, step)
        self._callbacks.log(metrics)

    def close(self) -> None:
        self._logger.close()
