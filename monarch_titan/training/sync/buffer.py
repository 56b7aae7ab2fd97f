"""The float32 buffer that the members of an attempt sum, with named sections, and the check of that sum.

    values          the pseudo-gradient or the gradients; only these are ever quantized
    terms           named numbers to which all members add, such as their weights
    rows            named tables in which each member fills its own row, and so all get all rows
    rows again      a flipped bit in a count or a request has no bound, so the rows are sent twice
    descriptions    of the values and the terms, see ``training.sync.sum_check``

Buckets of gradients can be summed ahead of the buffer, while the backward pass runs. It has their descriptions too.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping

import torch

from monarch_titan.runtime import tasks
from monarch_titan.training.sync import sum_check
from monarch_titan.training.sync.exchange import Exchange, PendingSum
from monarch_titan.training.sync.quorum import ReplicaManager
from monarch_titan.training.tensors import largest_magnitude, on_side_stream, queue_on_side_stream

MEMBERS = "members"
"""A row to which each member adds 1. A buffer that is scaled or cleared as a whole would pass all other checks."""


class SumBuffer:
    """One rank's buffer in one sum over the quorum. Its methods are in the order of their calls.

    Errors and a wrong sum go to the manager, which then votes against the commit.
    """

    def __init__(self, manager: ReplicaManager, exchange: Exchange, device: torch.device) -> None:
        self._manager = manager
        self._exchange = exchange
        self._device = device
        self._members = manager.num_participants()
        self.buckets: list[torch.Tensor] = []
        """The values that were sent ahead."""
        self._bucket_descriptions: list[torch.Tensor] = []
        self._bucket_sums: list[Callable[[], PendingSum]] = []
        """Each waits for the sum of a bucket."""
        self.bytes = 0
        """The total of ``PendingSum.bytes``."""

    def send_ahead(self, bucket: torch.Tensor) -> None:
        """Start to sum flat float32 values in place, after the buckets before. This does not wait for the peers."""
        quantized = self._exchange.quantizes(len(bucket))
        self.buckets.append(bucket)
        self._bucket_descriptions.append(sum_check.describe(bucket, self._members, quantized=quantized))
        sum_bucket = functools.partial(self._exchange.sum, bucket, len(bucket))
        if self._manager.queues_collectives:  # a thread would launch them in another order with FSDP's on each rank
            self._bucket_sums.append(queue_on_side_stream(sum_bucket))
            return
        earlier = self._bucket_sums[-1:]
        in_background = on_side_stream(sum_bucket)

        def in_turn() -> PendingSum:
            for wait in earlier:
                wait()
            return in_background()

        self._bucket_sums.append(tasks.start(in_turn, "bucket").result)

    def lay_out(self, numel: int, terms: Mapping[str, torch.Tensor], rows: Mapping[str, torch.Tensor]) -> None:
        """Allocate the buffer, with these flat terms and rows. The caller then fills ``values``.

        Args:
            rows: on the CPU.
        """
        rows = {**rows, MEMBERS: torch.ones(1, dtype=torch.float32, device="cpu")}
        term_sizes = [len(term) for term in terms.values()]
        row_sizes = [len(row) for row in rows.values()]
        described = [sum_check.size(each) for each in (numel, *term_sizes, *map(len, self.buckets))]
        sizes = [numel, sum(term_sizes), 2 * sum(row_sizes), sum(described)]
        self._flat = torch.empty(sum(sizes), dtype=torch.float32, device=self._device)
        self.values, all_terms, rows_twice, descriptions = self._flat.split(sizes)
        self._terms = dict(zip(terms, all_terms.split(term_sizes), strict=True))
        for name, term in terms.items():
            self._terms[name].copy_(term)
        rows_twice.copy_(torch.cat([*rows.values(), *rows.values()]), non_blocking=True)
        self._rows_twice = rows_twice.view(2, -1)
        self._rows = dict(zip(rows, self._rows_twice[0].split(row_sizes), strict=True))
        self._descriptions = descriptions.split(described)

    def sum(self, residual: torch.Tensor | None = None, limit: float = math.inf) -> None:
        """Sum the buffer, and agree with the members on whether each has the right sum.

        Args:
            residual: FP8's error feedback. Only ``commit`` changes it.
            limit: the largest magnitude of our values, if that is known from a separate measurement.
        """
        quantized = self._exchange.quantizes(len(self.values))
        own = [
            sum_check.describe(self.values, self._members, quantized=quantized, residual=residual, limit=limit),
            *(sum_check.describe(term, self._members) for term in self._terms.values()),
            *self._bucket_descriptions,
        ]
        self.bytes = sum(wait().bytes for wait in self._bucket_sums)
        for section, description in zip(self._descriptions, own, strict=True):
            section.copy_(description)
        self._pending = self._exchange.sum(self._flat, len(self.values), residual)
        self.bytes += self._pending.bytes
        self._manager.confirm(self._is_right, self._exchange.wrong_sum)

    def _is_right(self) -> torch.Tensor:
        quantizes = self._exchange.quantizes
        measured = sum_check.measure(self._pending.pieces(len(self.values)), quantized=quantizes(len(self.values)))
        for term in self._terms.values():
            measured += sum_check.measure([term])
        for bucket in self.buckets:
            measured += sum_check.measure([bucket], quantized=quantizes(len(bucket)))
        checks = [sum_check.matches(measured, self._descriptions)]
        if self._pending.total is not None:  # until the commit, the values are the next residual
            checks.append(sum_check.is_bounded(self.values, self._descriptions[0]))
        checks.append((self._rows_twice[0] == self._rows_twice[1]).all())
        checks.append(self[MEMBERS][0] == self._members)
        return torch.stack(checks).all()

    def __getitem__(self, name: str) -> torch.Tensor:
        """Return a term or a table of rows."""
        return self._terms[name] if name in self._terms else self._rows[name]

    def bound(self) -> torch.Tensor:
        """Return a magnitude that no element of the summed ``values`` exceeds."""
        return largest_magnitude([sum_check.bounds_of(self._descriptions[0])])

    def commit(self) -> None:
        """Make sure that ``values`` is the sum, and store the quantization error in the residual."""
        self._pending.commit()

    def free(self) -> None:
        """Free the memory of a sum that has succeeded. A finished collective refers to it until the next one."""
        for tensor in (self._flat, *self.buckets):
            tensor.untyped_storage().resize_(0)
