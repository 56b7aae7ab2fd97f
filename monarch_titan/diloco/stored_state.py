"""DiLoCo's state in the forms that healing, copies and checkpoints save and load."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from monarch_titan.diloco.float_buffers import FloatBuffers
from monarch_titan.diloco.fragments import Fragment
from monarch_titan.diloco.outer_state import RESIDUAL
from monarch_titan.diloco.window import Window
from monarch_titan.rank.state_parts import StatePart, StateScope, attribute

SYNC = "sync"
"""Name of the part with the outer state in a checkpoint."""


class StoredState:
    """The parts of one rank. Without ``saves_residuals``, FP8's residuals start at zero, as after healing."""

    def __init__(
        self, fragments: Sequence[Fragment], buffers: FloatBuffers, window: Window, *, saves_residuals: bool
    ) -> None:
        self._fragments = fragments
        self._buffers = buffers
        self._window = window
        self._saves_residuals = saves_residuals

    def parts(self) -> list[StatePart]:
        parts = []
        for index, fragment in enumerate(self._fragments):
            name = f"outer_{index}"
            state = fragment.state
            parts.append(
                StatePart(name, StateScope.SHARED, fragment.state_dict, fragment.load_state_dict, heal=fragment.heal)
            )
            parts.append(
                StatePart(f"own_outer_{index}", StateScope.OWN_COPY, fragment.own_state, fragment.load_own_state)
            )
            parts.append(StatePart(f"residual_{index}", StateScope.OWN_COPY, state.residual_state, state.load_residual))
        return [
            *parts,
            StatePart("buffers", StateScope.SHARED, self._buffers.state_dict, self._buffers.load_state_dict),
            attribute("window", StateScope.SHARED, self._window, "steps"),
            attribute("synced_fragments", StateScope.SHARED, self._window, "synced_fragments"),
            StatePart(SYNC, StateScope.CHECKPOINT, self.state_dict, self.load_state_dict, template=self.template),
        ]

    def state_dict(self) -> dict[str, Any]:
        """Return the outer state for a checkpoint. Its tensors have the names and the sharding of the parameters."""
        state = self._whole_state()
        if not any(state["masked_steps"]):
            del state["masked_steps"]
        return {name: each for name, each in state.items() if self._saves_residuals or not name.startswith(RESIDUAL)}

    def _whole_state(self) -> dict[str, Any]:
        state: dict[str, Any] = {
            "steps": self._window.steps,
            "fragment_steps": [fragment.steps for fragment in self._fragments],
            "skipped_steps": [fragment.skipped for fragment in self._fragments],
            "masked_steps": [fragment.masked for fragment in self._fragments],
        }
        for fragment in self._fragments:
            state |= fragment.state.tensors()
        return state

    def template(self, keys: Collection[str]) -> dict[str, Any]:
        """Return the state to read a checkpoint with these keys into.

        Missing entries, for example after a change of the outer optimizer, start as in a new run.
        """
        for fragment in self._fragments:
            fragment.state.expect_state(keys)
        return self._whole_state()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume from a checkpoint. Its tensors have already been loaded in place."""
        position = state.get("steps", 0)
        count = len(self._fragments)
        steps = state.get("fragment_steps", [])
        counts = list(
            zip(steps, state.get("skipped_steps", []), state.get("masked_steps", [0.0] * len(steps)), strict=True)
        )
        # The run resumes with another ``num_fragments``, so no saved count belongs to a present fragment. Each takes
        # the smallest one, as the steps that all parameters have had since their last outer step.
        if len(counts) != count:
            counts = [(min([position, *steps]), 0, 0.0)] * count
        for fragment, own in zip(self._fragments, counts, strict=True):
            fragment.load_own_state(own)
            fragment.state.note_checksums()
        self._window.move_to(position, sum(not fragment.steps for fragment in self._fragments))
