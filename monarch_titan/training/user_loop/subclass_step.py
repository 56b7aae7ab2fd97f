"""Finds out which of two kinds a subclass's ``train_step`` is. Only running it shows that.

- It has its own passes and its own optimizer step. Then the whole method must run as the inner step, or no quorum and
  no outer step would surround it.
- It calls ``super().train_step()``. Then that call is the inner step, with any outer step. If we counted the method as
  one too, each step would count twice in the window.

So we assume the first kind, until the method is seen to call ours.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from monarch_titan.rank.state_parts import StatePart, StateScope


class _TakenInside(BaseException):
    """Leaves the inner step around a user's ``train_step``, which has taken a whole one through ours.

    It carries what that method has returned or raised. It is no ``Exception``, so that nothing takes it for a failure.
    """

    def __init__(self, result: Any = None, error: Exception | None = None) -> None:
        super().__init__()
        self.result = result
        self.error = error


@dataclass
class SubclassStep:
    """Runs that method."""

    take: Callable[[Callable[[], Any]], Any]
    """Takes a step with a function as its inner step."""
    leave_inner_step: Callable[[], None]
    """Notes that the code which runs next is no inner step after all."""
    keep_state: Callable[[], Callable[[], None]]
    """Copies the trainer's state, and returns the function that puts it back."""
    _calls_super: bool = False
    _at_super: Callable[[], None] | None = None
    """Set while the method runs as the inner step: what to do first if it calls ours."""

    def parts(self) -> list[StatePart]:
        """Return its part of the state.

        A healing replica must know what its peers have seen. Otherwise it would take a backward pass before the call of
        ``super`` for the step's, and average it with their gradients.
        """
        return [StatePart("calls_super", StateScope.PEER, lambda: self._calls_super, self._load_calls_super)]

    def _load_calls_super(self, calls_super: bool) -> None:
        self._calls_super |= calls_super

    def run(self, train_step: Callable[[], Any]) -> Any:
        """Call the subclass's method, and return its result."""
        if self._calls_super:
            return train_step()
        try:
            return self.take(functools.partial(self._watch_for_super, train_step))
        except _TakenInside as taken:
            if taken.error is None:
                return taken.result
            error = taken.error
        raise error  # outside the handler, so that the user's traceback does not show _TakenInside

    def _watch_for_super(self, train_step: Callable[[], Any]) -> Any:
        """Run the method within an inner step. Raises _TakenInside if it turns out to call ours."""
        self._at_super = self.leave_inner_step
        # A synchronous replica has healed at the start of this step, and has learned from its peer that the method
        # calls ours. The peer has run the lines before that call already, and they may have changed its state. We are
        # about to run them on that state again, so it is put back at that call.
        if self._calls_super:
            self.leave_inner_step()  # or a backward pass in those lines would be averaged as the step's
            self._at_super = self.keep_state()
        try:
            result = train_step()
        except Exception as error:
            if self._calls_super:
                raise _TakenInside(error=error) from None
            raise
        finally:
            self._at_super = None
        if self._calls_super:
            raise _TakenInside(result)
        return result

    def note_super(self) -> None:
        """Note that the subclass calls our ``train_step``: the step begun for passes of its own is abandoned."""
        if (action := self._at_super) is not None:
            self._at_super = None
            self._calls_super = True
            action()
