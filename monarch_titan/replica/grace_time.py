"""The controller's decision when hosts that have got SIGTERM may leave: as soon as the checkpoint is complete.

``controller.time_limit`` requests that checkpoint. Hosts without a replica wait for it too: one may run the lighthouse.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path

from monarch_titan.checkpoints.folder import resume_choice as checkpoints
from monarch_titan.checkpoints.folder.step_files import read_manifests
from monarch_titan.control.contracts import EndEarly, Order, SaveNow
from monarch_titan.launch.contracts import MeshAllocation
from monarch_titan.runtime.tasks import first_result, run_in_thread
from monarch_titan.runtime.timeouts import SIGTERM_SPREAD_SECONDS

POLL_SECONDS = 0.5


class GraceTime:
    """Keeps hosts after their SIGTERM for as long as a checkpoint needs them.

    Args:
        folders: checkpoint folders of all possible replicas.
        longest: the longest time that a checkpoint may take, in seconds.
    """

    def __init__(self, folders: Sequence[Path], longest: float) -> None:
        self._folders = folders
        self._longest = longest
        self._keepers: set[asyncio.Task[object]] = set()
        self._step = 0
        self._step_to_save: asyncio.Future[int] | None = None
        """The lowest step that the last requested checkpoint can have."""
        self._run_ends = False

    def note_step(self, step: int) -> None:
        """Record the inner step that a replica has just reported."""
        self._step = step

    def note_order(self, order: Order) -> None:
        """Record an order to a replica."""
        match order:
            case SaveNow() if self._step:
                self._step_to_save = asyncio.ensure_future(run_in_thread(self._first_unsaved_step))
            case EndEarly():
                self._run_ends = True

    def _first_unsaved_step(self) -> int:
        """Return the last reported step, or the step after the newest checkpoint: not every step is reported."""
        with contextlib.suppress(OSError):
            return max([self._step, *(step + 1 for step in checkpoints.checkpoint_steps(self._folders))])
        return self._step

    def keep(self, hosts: MeshAllocation) -> None:
        """Keep these hosts after a SIGTERM, from now until they are lost or released."""
        hosts.stay_after_sigterm(stay=True)
        self._keepers.add(keeper := asyncio.create_task(first_result(hosts.lost(), self._let_go(hosts))))
        keeper.add_done_callback(self._keepers.discard)

    async def _let_go(self, hosts: MeshAllocation) -> None:
        await hosts.stopping()
        await asyncio.sleep(SIGTERM_SPREAD_SECONDS)  # other hosts and the controller may get the signal later
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._longest):
                step = 0 if self._step_to_save is None else await asyncio.shield(self._step_to_save)
                while not await run_in_thread(lambda: is_saved(self._folders, step)):
                    await asyncio.sleep(POLL_SECONDS)
        if not self._run_ends:  # the end of the run releases all hosts
            hosts.stay_after_sigterm(stay=False)


def is_saved(folders: Sequence[Path], step: int) -> bool:
    """Return whether all ranks of all members have finished a checkpoint at or after ``step``. Step 0 needs none."""
    with contextlib.suppress(OSError):  # the folder may be temporarily unreachable
        later = (saved for saved in checkpoints.checkpoint_steps(folders) if saved >= step)
        points = (checkpoints.newest(folders, saved, manifests_of=read_manifests) for saved in later)
        return not step or any(point.step and len(point.replicas) >= point.saved_members for point in points)
    return False
