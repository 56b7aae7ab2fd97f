"""Ends a replica whose loop has returned although a step should follow, as after a ``break``.

If that replica just left, the steps of its window would reach no outer step, and its peers would wait for it.
"""

from __future__ import annotations

from collections.abc import Callable

from monarch_titan.training import code_checks
from monarch_titan.training.loop import TrainLoop


def end_returned_loop(
    loop: TrainLoop,
    take_step: Callable[[], object],
    finished_step: Callable[[], int],
    *,
    is_users_loop: bool,
    has_begun_step: bool,
) -> None:
    """Save and end together with the peers, as ``TrainLoop.end_early``, or refuse a loop whose end would be wrong."""
    if is_users_loop and loop.clock.is_in_added_steps and not loop.sync.needs_peer_state:
        loop.checks.refuse_without_loss("train", code_checks.MOVED_END.format(loop.clock.last_step))
        loop.end_early(take_step, finished_step, interrupts=True)
    elif loop.stepped:
        loop.end_early(take_step, finished_step, interrupts=False)
    elif loop.has_peers and loop.context.sources.heals:  # on_end might get the model of step 0
        raise RuntimeError("the training loop has ended before this replica had rejoined its peers")
    elif not has_begun_step:  # it has never called train_step, so any training was not averaged
        loop.checks.refuse("train", code_checks.NO_TRAIN_STEP)
    else:  # it has left within its first step
        loop.clock.move_to(finished_step())
