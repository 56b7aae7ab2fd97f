"""The state that a user's code can change: the trainer's, the callbacks', and that in ``checkpointer.states``."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import replace

from monarch_titan.rank.state_parts import StatePart, StateScope, StateTable
from monarch_titan.rank.tensors import host_copies
from monarch_titan.titan import bases
from monarch_titan.titan.base_adapter import TITAN_STATES
from monarch_titan.training.callback_runner import CallbackRunner
from monarch_titan.training.recovery.freezing import Freezing
from monarch_titan.training.recovery.registered_states import RegisteredStates
from monarch_titan.training.recovery.trainer_state import trainer_parts
from monarch_titan.training.recovery.window_start import WindowStart
from monarch_titan.training.saving.checkpointer import ReplicaCheckpoints
from monarch_titan.training.saving.save import REPLICA
from monarch_titan.training.user_code import UserCode


class UserState:
    """Lists the parts of that state, and restores those that appear only after a recovery."""

    def __init__(
        self, adapter: bases.Adapter, code: UserCode, callbacks: CallbackRunner, checkpoints: ReplicaCheckpoints | None
    ) -> None:
        self._adapter = adapter
        self._callbacks = callbacks
        self._checkpoints = checkpoints
        known = (*TITAN_STATES, *adapter.other_tensor_states(), REPLICA)
        restored = () if checkpoints is None else checkpoints.restored_states()
        self.registered = RegisteredStates(adapter.registered_states(), known, restored)
        self._holders = callbacks.with_state() | ({"": adapter.train_state()} if "state_dict" in code.methods else {})
        self.window_start = WindowStart(self._holders, others=("step", "ntokens_seen"))
        self.freezing = Freezing(adapter)

    @property
    def has_own_objects(self) -> bool:
        """Whether the user has registered an object, or has written a ``state_dict`` of a trainer or a callback."""
        return bool(self.registered.names() or self._holders)

    def parts(self) -> list[StatePart]:
        """Return all parts. The callbacks' follow the schedule's, because they bring the factor that scales it."""
        return [*self._trainer_parts(), *self._callbacks.parts(), *self.window_start.parts(), *self.freezing.parts()]

    def _trainer_parts(self) -> list[StatePart]:
        adapter = self._adapter
        moving_averages = RegisteredStates(adapter.other_tensor_states()).part("averages")
        return [
            *trainer_parts(adapter.model_parts, adapter.optimizers, adapter.lr_schedulers, adapter.train_state()),
            replace(moving_averages, needs_all_ranks=lambda: False),
            self.registered.part("registered"),
        ]

    def keep(self) -> Callable[[], None]:
        """Copy the trainer's state to host memory, and return the function that puts it back."""
        table = StateTable(self._trainer_parts())
        return functools.partial(table.load, StateScope.QUORUM, host_copies(table.save(StateScope.QUORUM)))

    def begin_callbacks(self) -> None:
        """Call ``on_begin``, once. The saved state wins over what it sets."""
        if not self._callbacks.has_begun:
            self.freezing.hold()
            self._callbacks.begin(self.registered.keeping)
            self.freezing.release(ends_set_up=False)
            self.restore_new_objects()

    def restore_new_objects(self) -> None:
        """Before the first step, restore the objects that were registered after the state was loaded."""
        if (names := self.registered.adopt(last_chance=False)) and self._checkpoints is not None:
            self._checkpoints.load_late_states(names)
