"""The place of a rank's outer state: ``fault_tolerance.outer_state``.

By default the state starts in host memory, so that it cannot keep a job from fitting. It moves to the GPU at the first
outer step at which the peak of the steps is known, if that leaves ample room. Each rank decides for itself.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Generator, Sequence

import torch

from monarch_titan.diloco.outer_optimizer import is_custom
from monarch_titan.diloco.outer_state import FLOAT32_BYTES, OnHost, OuterState
from monarch_titan.options.sections import FaultTolerance
from monarch_titan.quorum.memory_headroom import MemoryHeadroom
from monarch_titan.rank.host_tensors import HostTensors
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.tensors import local, local_gradient, shard_like
from monarch_titan.snapshots.serialization import is_plain

logger = logging.getLogger(__name__)


class OuterStatePlacement:
    """Chooses the place of one rank's outer state. All ranks of the replica build it together.

    Args:
        writer: without one, the state is on the parameters' device.
        state_bytes: the size of the state, once the outer optimizer has its part.
        saving_bytes: the memory that a checkpoint takes on the device, which the first steps have not shown.
        cuda_graphs: whether the passes are captured, so that their memory is never free.
    """

    def __init__(
        self,
        config: FaultTolerance,
        writer: SnapshotWriter | None,
        device: torch.device,
        state_bytes: int,
        saving_bytes: int,
        *,
        cuda_graphs: bool = False,
    ) -> None:
        self._device = device
        self._state_bytes = state_bytes
        self._saving_bytes = saving_bytes
        self._keeps_gradients = cuda_graphs or config.applied_delay > 0
        """Whether the memory of the gradients is in use during an exchange."""
        self._headroom = MemoryHeadroom(device)
        self._unmeasured_bytes = state_bytes
        """The most that the next steps may need beyond the measured ones: a first momentum, or a state that moves."""
        has_choice = config.outer_state == "auto" and device.type != "cpu" and not is_custom(config)
        self._may_move = has_choice and writer is not None and not writer.lack_of_room(state_bytes)
        if has_choice and writer is not None and not self._may_move:
            logger.warning("The outer state stays on the GPU, because the host has too little memory for it.")
        self._writer = writer if self._may_move or config.outer_state == "host" else None
        """None while the state is on the device."""
        if writer is not None and config.outer_state == "host":
            writer.add_to_healing(state_bytes)

    def host_memory(self) -> OnHost | None:
        """Return the memory for a new fragment, or None if its state is to be on the device."""
        if self._writer is None:
            return None
        return OnHost(HostTensors(self._writer, self._device), HostTensors(self._writer, self._device))

    def note_passes(self) -> None:
        self._headroom.note_passes()

    def reconsider(self, states: Sequence[OuterState], parameters: Sequence[torch.Tensor]) -> None:
        """Before an exchange, move the state to the device if it has ample room."""
        if not (self._may_move and self._headroom.knows_peak):
            return
        self._may_move = False
        # The exchange usually takes the memory of the gradients, but not while the steps or a user's code need them.
        keeps_gradients = self._keeps_gradients or any(each.grad is not None for each in parameters)
        exchange_bytes = FLOAT32_BYTES * max(each.numel for each in states) if keeps_gradients else 0
        size = f"{self._state_bytes / 2**30:,.1f} GiB"
        if not self._headroom.is_ample_for(self._state_bytes + exchange_bytes, self._saving_bytes):
            logger.info("The outer state (%s) stays in host memory, because the GPU is too full for it.", size)
            assert self._writer is not None
            self._writer.add_to_healing(self._state_bytes)
            return
        logger.info("The outer state (%s) moves to the GPU, which has room for it.", size)
        self._writer = None
        for state in states:
            state.move_to_device()
        self._unmeasured_bytes = self._state_bytes

    def after_exchange(self, buffer_bytes: int) -> None:
        """Give the freed buffer back to the driver if the GPU is full. The host then waits for the GPU once.

        FSDP allocates the gradients on a stream of its own, and torch keeps freed memory for the stream that had it.
        The next activations would settle in the buffer's segment, which could then not be released for the gradients.
        """
        # With outer_state = "host", the user expects more than the measured peak, as in a late validation.
        is_full = self._writer is not None or not self._headroom.fits_at_peak(buffer_bytes + self._unmeasured_bytes)
        self._unmeasured_bytes = 0
        if is_full and self._device.type not in ("cpu", "meta"):
            torch.get_device_module(self._device).empty_cache()

    @contextlib.contextmanager
    def room_for_exchange(self, parameters: Sequence[torch.Tensor]) -> Generator[None]:
        """While the state is on the host, keep the gradients there too that a user's code may read after the step."""
        owners = [each for each in parameters if _has_movable_gradient(each)]
        if self._writer is None or self._device.type == "cpu" or self._keeps_gradients or not owners:
            yield
            return
        memory = HostTensors(self._writer, self._device)
        with memory.rewriting([local_gradient(each) for each in owners]) as saved:
            for parameter, gradient in zip(owners, saved, strict=True):
                gradient.copy_(local_gradient(parameter), non_blocking=True)
                parameter.grad = None
        try:
            yield
        finally:
            for parameter, gradient in zip(owners, saved, strict=True):
                parameter.grad = shard_like(parameter, gradient.to(self._device, non_blocking=True))
            memory.release()


def _has_movable_gradient(parameter: torch.Tensor) -> bool:
    """Return whether a parameter has a gradient that can be rebuilt from the bytes of its shard."""
    if (gradient := parameter.grad) is None or not is_plain(local(gradient)):
        return False
    return getattr(gradient, "placements", None) == getattr(parameter, "placements", None)
