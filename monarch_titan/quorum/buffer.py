"""The float32 buffer that the members of an attempt sum, with named sections, and the check of that sum.

    values          the pseudo-gradient or the gradients; only these are ever quantized
    terms           named numbers to which all members add, such as their weights
    rows            named tables in which each member fills its own row, and so all get all rows
    rows again      a flipped bit in a count or a request has no bound, so the rows are sent twice
    descriptions    of the values and the terms, see ``quorum.sum_check``

Buckets of gradients can be summed ahead of the buffer, while the backward pass runs. It has their descriptions too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

import torch

from monarch_titan.quorum import sum_check
from monarch_titan.quorum.all_reduce import PendingSum, QuorumAllReduce
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.rank.tensors import fetch, largest_magnitude, on_side_stream, queue_on_side_stream
from monarch_titan.runtime import tasks

MEMBERS = "members"
"""The last row, to which each member adds 1. A buffer that is scaled or cleared whole would pass all other checks."""


class SumBuffer:
    """One rank's buffer in one sum over the quorum. Its methods are in the order of their calls.

    Errors and a wrong sum go to the manager, which then votes against the commit.
    """

    def __init__(self, manager: ReplicaManager, exchange: QuorumAllReduce, device: torch.device) -> None:
        self._manager = manager
        self._exchange = exchange
        self._device = device
        self._members = manager.num_participants()
        self.buckets: list[torch.Tensor | None] = []
        """The values that were sent ahead. None after ``take_bucket``."""
        self._bucket_sums: list[Callable[[], tuple[torch.Tensor, PendingSum]]] = []
        """For each bucket that is not measured yet: waits for its sum, and returns it after our description."""
        self._bucket_sizes: list[int] = []
        self._bucket_descriptions: list[torch.Tensor] = []
        self._measured_buckets: list[sum_check.BlockStatistics] = []
        self.bytes = 0
        """The total of ``PendingSum.bytes``."""

    def send_ahead(self, bucket: torch.Tensor) -> None:
        """Start to sum flat float32 values in place, after the buckets before. This does not wait for the peers."""

        def sum_bucket() -> tuple[torch.Tensor, PendingSum]:
            description = sum_check.describe(bucket, self._members, quantized=self._exchange.quantizes(len(bucket)))
            return description, self._exchange.sum(bucket, len(bucket))

        self.buckets.append(bucket)
        self._bucket_sizes.append(len(bucket))
        if self._manager.queues_collectives:  # a thread would launch them in another order with FSDP's on each rank
            self._bucket_sums.append(queue_on_side_stream(sum_bucket))
            return
        earlier = self._bucket_sums[-1:]
        in_background = on_side_stream(sum_bucket)

        def in_turn() -> tuple[torch.Tensor, PendingSum]:
            for wait in earlier:
                wait()
            return in_background()

        self._bucket_sums.append(tasks.start(in_turn, "bucket").result)

    def take_bucket(self) -> torch.Tensor:
        """Wait for the sum of the last bucket and hand it over, so that its memory can be free before the next."""
        self._measure_buckets()
        total = self.buckets[-1]
        assert total is not None
        self.buckets[-1] = None
        return total

    def _measure_buckets(self) -> None:
        for wait in self._bucket_sums:
            description, summed = wait()
            self._bucket_descriptions.append(description)
            self.bytes += summed.bytes
            is_float8 = self._exchange.quantizes(len(summed.buffer))
            measured = sum_check.measure([summed.buffer], quantized=is_float8, with_largest=is_float8)
            self._measured_buckets.append(measured)
        self._bucket_sums = []

    def lay_out(self, numel: int, terms: Mapping[str, torch.Tensor], rows: Mapping[str, torch.Tensor]) -> None:
        """Allocate the buffer, with these flat terms and rows. The caller then fills ``values``.

        Args:
            rows: on the CPU. They may be filled until ``sum``.
        """
        rows = {**rows, MEMBERS: torch.ones(1, dtype=torch.float32, device="cpu")}
        term_sizes = [len(term) for term in terms.values()]
        row_sizes = [len(row) for row in rows.values()]
        described = [sum_check.size(each) for each in (numel, *term_sizes, *self._bucket_sizes)]
        sizes = [numel, sum(term_sizes), 2 * sum(row_sizes), sum(described)]
        self._flat = torch.empty(sum(sizes), dtype=torch.float32, device=self._device)
        self.values, all_terms, rows_twice, self._all_descriptions = self._flat.split(sizes)
        self._terms = dict(zip(terms, all_terms.split(term_sizes), strict=True))
        for name, term in terms.items():
            self._terms[name].copy_(term)
        self._own_rows = list(rows.values())
        self._rows_twice = rows_twice.view(2, -1)
        self._row_sizes = dict(zip(rows, row_sizes, strict=True))
        self._descriptions = self._all_descriptions.split(described)

    def sum(
        self,
        residual: torch.Tensor | None = None,
        limit: float = math.inf,
        store_residual: Callable[[torch.Tensor], None] | None = None,
    ) -> None:
        """Sum the buffer, and agree with the members on whether each has the right sum.

        Args:
            residual: FP8's error feedback. Only ``commit`` changes it.
            limit: the largest magnitude of our values, if that is known from a separate measurement.
            store_residual: takes the next residual, instead of that change.
        """
        self._store_residual = store_residual
        self._rows_twice.view(-1).copy_(torch.cat(self._own_rows * 2), non_blocking=True)
        quantized = self._exchange.quantizes(len(self.values))
        own = [
            sum_check.describe(self.values, self._members, quantized=quantized, residual=residual, limit=limit),
            *(sum_check.describe(term, self._members) for term in self._terms.values()),
        ]
        self._measure_buckets()
        torch.cat([*own, *self._bucket_descriptions], out=self._all_descriptions)
        self._pending = self._exchange.sum(self._flat, len(self.values), residual)
        self.bytes += self._pending.bytes
        self._rows_on_host = fetch(self._rows_twice[0])
        self._manager.confirm(self._is_right, self._exchange.wrong_sum)

    def _is_right(self) -> torch.Tensor:
        quantized = self._exchange.quantizes(len(self.values))
        measured = [
            sum_check.measure(self._pending.pieces(len(self.values)), quantized=quantized),
            *(sum_check.measure([term]) for term in self._terms.values()),
            *self._measured_buckets,
        ]
        checks = [sum_check.matches(measured, self._descriptions)]
        if self._pending.total is not None:  # until the commit, the values are the next residual
            checks.append(sum_check.is_bounded(self.values, self._descriptions[0]))
        checks.append((self._rows_twice[0] == self._rows_twice[1]).all())
        checks.append(self._rows_twice[0, -1] == self._members)
        return torch.stack(checks).all()

    def __getitem__(self, name: str) -> torch.Tensor:
        """Return a summed term, on the device, or a summed table of rows, on the CPU."""
        if name in self._terms:
            return self._terms[name]
        tables = self._rows_on_host().split(list(self._row_sizes.values()))
        return dict(zip(self._row_sizes, tables, strict=True))[name]

    def bound(self) -> torch.Tensor:
        """Return a magnitude that no element of the summed ``values`` exceeds."""
        return largest_magnitude([sum_check.bounds_of(self._descriptions[0])])

    def commit(self) -> None:
        """Make sure that ``values`` is the sum, and store the quantization error in the residual."""
        self._pending.commit(self._store_residual)

    def free(self) -> None:
        """Free the memory of a sum that has succeeded. A finished collective refers to it until the next one."""
        for tensor in (self._flat, *self.buckets):
            if tensor is not None:
                tensor.untyped_storage().resize_(0)
