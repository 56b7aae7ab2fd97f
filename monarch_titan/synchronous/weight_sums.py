"""The checksum of a rank's weights, with which synchronous replicas compare them in every step.

It takes one launch for each parameter. After the backward pass the GPU would wait for these launches, so they are made
during that pass, once a layer's weights have had their last use in the step.

Only the bits are summed. Flips that cancel in such a sum no longer do so after the next update.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import torch
import xxhash

from monarch_titan.rank.tensors import bit_sum, fetch, local


class WeightSums:
    """Sums the bits of each parameter that is not in ``frozen``, once in a step."""

    def __init__(self, frozen: Sequence[torch.Tensor]) -> None:
        self._frozen = set(map(id, frozen))
        self._sums: dict[int, torch.Tensor] = {}
        """The id of a parameter -> its sum in this step."""

    def take(self, parameters: Iterable[torch.Tensor]) -> None:
        """Sum those of the parameters that have no sum yet."""
        for parameter in parameters:
            if id(parameter) not in self._sums and id(parameter) not in self._frozen and not parameter.is_meta:
                self._sums[id(parameter)] = bit_sum(local(parameter))

    def finish(self, parameters: Sequence[torch.Tensor]) -> Callable[[], int]:
        """Sum the rest, and return the function that waits for the checksum. The next sums begin anew."""
        self.take(parameters)
        sums = [self._sums[id(each)] for each in parameters if id(each) in self._sums]
        self.forget()
        on_host = fetch(torch.stack(sums) if sums else torch.zeros(0, device="cpu"))
        return lambda: xxhash.xxh3_64_intdigest(repr(on_host().tolist()).encode())

    def forget(self) -> None:
        """Drop the sums so far."""
        self._sums = {}
