"""The base class of callbacks, which run a user's code in the training loop without a trainer of their own."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from monarch_titan.titan.base_adapter import adapter_of

if TYPE_CHECKING:
    from monarch_titan.control.events import ReplicaFailed

logger = logging.getLogger(__name__)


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
        """Called on every rank after the last step, also at a stop: then ``trainer.end_was_forced`` is true.

        The run fails unless every remaining replica completes it. Repeating the command calls it in all replicas.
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
        rank = adapter_of(self.trainer)
        (rank if rank.is_plain else self.trainer).log(**values)  # a subclass of MonarchTrainer may override it

    def end_all(self) -> None:
        """End all replicas after the next outer step, with a final checkpoint. The run then counts as finished."""
        logger.info("%s ends the run", type(self).__name__)
        adapter_of(self.trainer).requests.ask(ends=True, finishes=True)

    def save_all(self) -> None:
        """Write a checkpoint after the next outer step."""
        adapter_of(self.trainer).requests.ask(saves=True)

    def set_lr_factor(self, factor: float) -> None:
        """Scale the learning-rate schedule by ``factor`` from the next outer step on, replacing any earlier factor.

        If replicas ask for different factors, that of the lowest-numbered one applies.
        """
        if not 0 < factor < float("inf"):
            raise ValueError(f"factor must be greater than 0, got {factor}")
        adapter_of(self.trainer).requests.ask(lr_factor=float(factor))

    @property
    def lr_factor(self) -> float:
        """The current factor on the learning-rate schedule."""
        return adapter_of(self.trainer).clock.lr_factor
