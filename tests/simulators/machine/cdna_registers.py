"""The registers of waves that execute the same instructions."""

from __future__ import annotations

import copy

import numpy as np

from tests.simulators.machine.cdna_arithmetic import U32, U64
from tests.simulators.machine.code_object import EXEC, Descriptor, Operand

LANES = 64

UNSET = 0xFFBADBAD
"""The content of a register before it is written: a NaN, and half of an address outside any tensor."""

EXEC_MASK = Operand("s", EXEC, words=2)


class Registers:
    """Values are unsigned arrays that broadcast to (waves, lanes); a scalar register has one column."""

    def __init__(self, descriptor: Descriptor, waves: int) -> None:
        self.waves = np.arange(waves)
        """Index of each wave in the grid."""
        self.scalars = np.full((EXEC + 2, waves, 1), UNSET, U32)
        self.vectors = np.full((descriptor.vector_registers, waves, LANES), UNSET, U32)
        self.scc = np.zeros((waves, 1), bool)
        self.write(EXEC_MASK, np.full((1, 1), 2**64 - 1, U64))

    def of(self, chosen: np.ndarray) -> Registers:
        """Return a copy for some of the waves."""
        part = copy.copy(self)
        part.scalars, part.vectors = self.scalars[:, chosen], self.vectors[:, chosen]
        part.waves, part.scc, part.active = self.waves[chosen], self.scc[chosen], self.active[chosen]
        return part

    def word(self, operand: Operand, index: int = 0) -> np.ndarray:
        """Read 32 bits of an operand."""
        if operand.file == "constant":
            return np.full((1, 1), operand.number >> 32 * index & 0xFFFFFFFF, U32)
        value = (self.vectors if operand.file == "v" else self.scalars)[operand.number + index]
        if operand.absolute:
            value = value & 0x7FFFFFFF
        return value ^ 0x80000000 if operand.negated else value.copy()

    def read(self, operand: Operand, bits: int = 32) -> np.ndarray:
        low = self.word(operand)
        return low if bits == 32 else self.word(operand, 1).astype(U64) << 32 | low

    def write(self, operand: Operand, *words: np.ndarray) -> None:
        """Write one value of 64 bits, or words. Vector registers change only in the active lanes."""
        if words[0].dtype == U64:
            words = words[0].astype(U32), (words[0] >> 32).astype(U32)
        for number, word in zip(range(operand.number, operand.number + operand.words), words, strict=True):
            if operand.file == "v":
                np.copyto(self.vectors[number], word, casting="no", where=self.active)
            else:
                np.copyto(self.scalars[number], word, casting="no")
        if operand == EXEC_MASK:
            self.active = self.read_mask(EXEC_MASK)

    def read_mask(self, operand: Operand) -> np.ndarray:
        """Read a pair of scalar registers as one bool per lane."""
        return np.unpackbits(self.read(operand, 64).view(np.uint8), axis=1, bitorder="little").view(bool)

    def write_mask(self, operand: Operand, lanes: np.ndarray) -> None:
        """Write one bit per lane, and 0 for inactive lanes."""
        self.write(operand, np.packbits(lanes & self.active, axis=1, bitorder="little").view(U64))
