"""Where a trainer's loop stands, as far as its calls show."""

from __future__ import annotations

from enum import Flag, auto


class Phase(Flag):
    """The phases in their order. Those from ``BETWEEN_STEPS`` to ``UPDATE`` repeat."""

    SET_UP = auto()
    """The loop has neither loaded, nor asked whether to continue, nor drawn from its generator."""
    LOADING = auto()
    BETWEEN_STEPS = auto()
    """It is not decided yet whether another step follows."""
    STEP_FOLLOWS = auto()
    AROUND_PASSES = auto()
    """In ``train_step``, but outside the inner step: in a subclass's own lines, the outer step or a callback."""
    BEFORE_BATCH = auto()
    """In a user's inner step, which may do anything before it draws its first batch."""
    PASSES = auto()
    UPDATE = auto()
    """The gradients are complete."""
    NO_STEP_FOLLOWS = auto()
    FINISHED = auto()
    """The loop has returned or raised."""
    RELEASED = auto()
    """The controller has let this replica exit."""

    INNER_STEP = BEFORE_BATCH | PASSES | UPDATE
    STEP = AROUND_PASSES | INNER_STEP
    ENDED = FINISHED | RELEASED
    OVER = NO_STEP_FOLLOWS | ENDED
