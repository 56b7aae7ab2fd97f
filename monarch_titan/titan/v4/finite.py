"""The check that a step's loss and gradient norm are finite, without making the host wait for a GPU.

TorchTitan 0.4 checks them with an assertion on the device. That names neither cause nor step, and on AMD GPUs it ends
the process, so the controller could not tell a diverged state from a crash.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import torch


class FiniteClipper:
    """A gradient clipper that raises FloatingPointError for a loss or a gradient norm that is not finite.

    On a CPU it does so at once. A GPU's result arrives later, so call ``check`` before anything uses the state.

    Args:
        loss_and_step: returns those of the step in progress.
    """

    def __init__(self, clipper: Any, loss_and_step: Callable[[], tuple[torch.Tensor, int]]) -> None:
        self._clipper = clipper
        self._loss_and_step = loss_and_step
        self._pending: deque[tuple[int, torch.Tensor, torch.Event | None]] = deque()

    def clip_grad_norm_(self, *arguments: Any, **keywords: Any) -> torch.Tensor:
        norm = self._clipper.clip_grad_norm_(*arguments, **keywords)
        loss, step = self._loss_and_step()
        finite = torch.stack([loss.isfinite().all(), norm.isfinite().all().to(loss.device)])
        on_host = finite.to("cpu", non_blocking=True)  # into pinned memory
        self._pending.append(
            (step, on_host, None if finite.is_cpu else torch.accelerator.current_stream().record_event())
        )
        self.check(wait=False)
        return norm

    def check(self, *, wait: bool) -> None:
        """Raise for the first step that was not finite: of all steps so far, or of those that the GPU has finished."""
        while self._pending:
            step, finite, event = self._pending[0]
            if event is not None and not event.query():
                if not wait:
                    return
                event.synchronize()
            if not finite.all():
                raise FloatingPointError(f"the {'gradient norm' if finite[0] else 'loss'} is not finite at step {step}")
            self._pending.popleft()
