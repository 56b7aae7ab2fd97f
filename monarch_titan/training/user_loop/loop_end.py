"""Ends a replica whose loop has returned although a step should follow, as after a ``break``.

If that replica just left, the steps of its window would reach no outer step, and its peers would wait for it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from monarch_titan.titan import bases
from monarch_titan.training import code_checks
from monarch_titan.training.loop import TrainLoop


@dataclass(frozen=True, slots=True)
class EarlyEnd:
    """The end of one such loop."""

    loop: TrainLoop
    take_step: Callable[[], object]
    """Calls the trainer's ``train_step`` with its next batches."""
    finished_step: Callable[[], int]
    """Returns the number of the last step that was not left halfway."""

    def run(self, *, is_users_loop: bool, has_begun_step: bool) -> None:
        """Save and end together with the peers, or refuse a loop whose end would be wrong."""
        loop = self.loop
        if is_users_loop and loop.clock.is_in_added_steps and not loop.sync.needs_peer_state:
            loop.checks.refuse_without_loss("train", code_checks.MOVED_END.format(loop.clock.last_step))
            self._end_with_peers(interrupts=True)
        elif loop.stepped:
            self._end_with_peers(interrupts=False)
        elif loop.has_peers and loop.context.sources.heals:  # on_end might get the model of step 0
            raise RuntimeError("the training loop has ended before this replica had rejoined its peers")
        elif not has_begun_step:  # it has never called train_step, so any training was not averaged
            loop.checks.refuse("train", code_checks.NO_TRAIN_STEP)
        else:  # it has left within its first step
            loop.clock.move_to(self.finished_step())

    def _end_with_peers(self, *, interrupts: bool) -> None:
        """Ask all replicas to save and end, and go on to the outer step in which they hear of that."""
        loop = self.loop
        loop.requests.add(ends=True, interrupts=interrupts)
        if loop.sync.averages_gradients:  # the outer step needs gradients
            self._take_further_step()
        loop.steps_to_end(self.finished_step())

    def _take_further_step(self) -> None:
        last = self.finished_step()
        self.loop.clock.move_to(last + self.loop.adapter.loop_step_increment)
        try:
            self.take_step()
        except bases.Trainer.DataExhausted:
            return
        except SystemExit as exit_:  # as in: if self.step >= 1000: sys.exit(0)
            if exit_.code != 0 or self.finished_step() == last:  # without the step, no peer has heard of the end
                raise
