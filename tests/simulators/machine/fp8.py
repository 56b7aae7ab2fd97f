"""The FP8 formats of the conversion instructions, from their definitions: the reference uses torch's casts instead."""

from __future__ import annotations

import numpy as np

SIGN = 0x80


class E4M3:
    """One variant of the format with 4 exponent bits and 3 mantissa bits.

    Args:
        bias: of the exponent.
        nan: the code for NaN. If it is ``SIGN``, there is no negative zero.
    """

    def __init__(self, bias: int, nan: int) -> None:
        self.nan = nan
        exponent, mantissa = np.divmod(np.arange(SIGN + 1), 8)
        sizes = np.where(exponent > 0, 8 + mantissa, 2 * mantissa) * 2.0 ** (exponent - bias - 3)
        self.midpoints = (sizes[1:] + sizes[:-1]) / 2
        self.values = np.concatenate([sizes[:SIGN], -sizes[:SIGN]]).astype(np.float32)
        self.values[[nan, nan | SIGN]] = np.nan
        self.largest = np.nanmax(self.values)

    def decode(self, codes: np.ndarray) -> np.ndarray:
        """Convert the low byte of each integer to fp32."""
        return self.values[codes & 0xFF]

    def encode(self, values: np.ndarray) -> np.ndarray:
        """Round fp32 to uint32 codes: to nearest, ties to even. What rounds beyond the largest value becomes NaN."""
        below, above = (np.searchsorted(self.midpoints, np.abs(values), side) for side in ("left", "right"))
        size = np.where(below % 2 == 0, below, above)  # they differ only at a tie
        negative = np.signbit(values) & ((size > 0) | (self.nan != SIGN))
        return np.where(size < self.nan, size | negative * SIGN, self.nan).astype(np.uint32)


OCP = E4M3(bias=7, nan=0x7F)
FNUZ = E4M3(bias=8, nan=SIGN)
