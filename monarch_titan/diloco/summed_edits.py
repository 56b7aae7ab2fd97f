"""Tells the members of an outer step which parameters any of them has edited or frozen. Those get the plain mean."""

from __future__ import annotations

import itertools

import torch

from monarch_titan.diloco.differing_edits import MembersEdits
from monarch_titan.diloco.fragments import Fragment
from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.rank.weight_edits import WeightEdits


class SummedEdits:
    """The edits in one attempt. Without a user's code, it sends nothing and finds nothing.

    Args:
        replicas: the number of replicas that the run can have.
    """

    def __init__(
        self,
        edits: WeightEdits,
        manager: ReplicaManager,
        fragment: Fragment,
        replicas: int,
        device: torch.device,
        *,
        may_freeze: bool,
    ) -> None:
        self._edits = edits
        self._fragment = fragment
        self._device = device
        has_edits = edits.share()
        self.sent = edits.names().intersection(fragment.names)
        """The parameters of the fragment whose edits this member sends."""
        self._members = MembersEdits(manager, fragment, self.sent, replicas, device) if edits.are_possible else None
        self.exist = self._members is not None and self._members.exist
        """Whether any member sends an edit."""
        edited = self.sent if fragment.weight else ()
        frozen = fragment.frozen()
        flags = [has_edits, *(name in each for each in (edited, frozen) for name in fragment.names)]
        self._flags = flags if edits.are_possible or may_freeze else []
        self.in_any_fragment = False
        """From ``read`` on: whether any member has an edit, also one that waits for another fragment's outer step."""
        self.edited: set[str] = set()
        self.frozen: set[str] = set()

    def terms(self) -> dict[str, torch.Tensor]:
        """Return what this member adds to the sum."""
        return {"edits": torch.tensor(self._flags, dtype=torch.float32, device=self._device)} if self._flags else {}

    def prepare(self, values: torch.Tensor) -> float:
        """Complete the pseudo-gradient for the sum, and return by how much a value may have grown."""
        growth = self._members.choose_segments(values, self._edits.shifts()) if self._members and self.exist else 1.0
        self._edits.note_sent(self.sent)
        return growth

    def read(self, total: SumBuffer) -> None:
        """Take the edits of all members from a sum that has arrived."""
        if self._flags:
            names = self._fragment.names
            self.in_any_fragment, *flags = map(bool, total["edits"].tolist())
            self.edited = set(itertools.compress(names, flags))
            self.frozen = set(itertools.compress(names, flags[len(names) :]))

    def unsent(self, *, is_applied: bool) -> set[str]:
        """Return the edited parameters that keep their local values until a later outer step.

        A parameter that was edited during the delay keeps its value, unless this sum already has an edit of it.
        Otherwise one that is edited at every step would never receive the peers' updates.
        """
        return (self._edits.names() - self.edited) | (set() if is_applied else self.sent)
