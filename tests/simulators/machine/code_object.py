"""AMD code objects: the kernels' descriptors from the ELF file, and their instructions from llvm-objdump.

The layout of a descriptor is in LLVM's "User Guide for AMDGPU Backend", under "Kernel Descriptor".
"""

from __future__ import annotations

import functools
import re
import struct
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from tests.simulators.machine import tools
from tests.simulators.machine.memory import Fault

VCC, EXEC = 106, 126
"""Numbers of the scalar register pairs that have names."""

DESCRIPTOR_BYTES = 64
DYNAMIC_SYMBOLS = 11
"""The type of that ELF section."""


@dataclass(frozen=True)
class Operand:
    file: str
    """``s`` for scalar registers, ``v`` for vector registers, or ``constant``."""
    number: int
    """The first register, or the constant's bits."""
    words: int = 1
    negated: bool = False
    absolute: bool = False
    sign_extended: bool = False


@dataclass(frozen=True)
class Instruction:
    name: str
    """Without the suffix for the encoding, such as ``_e32``."""
    operands: tuple[Operand, ...]
    modifiers: dict[str, str]
    size: int
    text: str


@dataclass(frozen=True)
class Descriptor:
    """What the GPU sets up before a kernel's first instruction."""

    raw: bytes

    def _bits(self, offset: int, first: int = 0, count: int = 32) -> int:
        return int.from_bytes(self.raw[offset : offset + 8], "little") >> first & (1 << count) - 1

    @property
    def shared_bytes(self) -> int:
        return self._bits(0)

    @property
    def scratch_bytes(self) -> int:
        return self._bits(4)

    @property
    def argument_bytes(self) -> int:
        return self._bits(8)

    @property
    def entry(self) -> int:
        """Distance from the descriptor to the first instruction."""
        return struct.unpack_from("<q", self.raw, 16)[0]

    @property
    def vector_registers(self) -> int:
        return 8 * (self._bits(48, 0, 6) + 1)

    @property
    def scalar_registers(self) -> int:
        return 8 * (self._bits(48, 6, 4) + 1)

    @property
    def waves(self) -> int:
        """Waves that fit on a SIMD, which has 8 slots, 512 vector registers per lane and 800 scalar registers."""
        return min(8, 512 // self.vector_registers, 800 // self.scalar_registers)

    @property
    def has_ieee_floats(self) -> bool:
        """Whether fp32 rounds to nearest even and keeps subnormals."""
        return (self._bits(48, 12, 2), self._bits(48, 16, 2)) == (0, 3)

    def scalar_inputs(self) -> tuple[int, int]:
        """Return the registers with the argument's address and with the workgroup's index. Raises Fault for more."""
        scratch_buffer, argument = 0b0001, 0b1000  # gfx90a always asks for the first, which takes four registers
        inputs, user_registers, group_indices = self._bits(56, 0, 7), self._bits(52, 1, 5), self._bits(52, 7, 4)
        first = 4 * (inputs & scratch_buffer)
        if (inputs & ~scratch_buffer, user_registers, group_indices) != (argument, first + 2, 1):
            raise Fault("the kernel asks for more than its argument and its workgroup's index")
        return first, user_registers


@dataclass(frozen=True)
class Kernel:
    descriptor: Descriptor
    start: int
    program: dict[int, Instruction]
    """The instructions of the whole code object, by address."""


def kernels(image: bytes) -> dict[str, Kernel]:
    """Return the kernels of a code object by name."""
    program = _disassemble(image)
    return {
        name: Kernel(descriptor, address + descriptor.entry, program)
        for name, address, descriptor in descriptors(image)
    }


class _Section(NamedTuple):
    type: int
    address: int
    offset: int
    size: int
    link: int


def descriptors(image: bytes) -> Iterator[tuple[str, int, Descriptor]]:
    """Yield each kernel's name, the address of its descriptor, and the descriptor."""
    table, entry_size, count = struct.unpack_from("<40xQ10xHH", image)
    sections = [_Section(*struct.unpack_from("<4xI8xQQQI", image, table + i * entry_size)) for i in range(count)]
    [symbols] = [section for section in sections if section.type == DYNAMIC_SYMBOLS]
    names = image[sections[symbols.link].offset :]
    for name_at, index, address in struct.iter_unpack("<I2xHQ8x", image[symbols.offset :][: symbols.size]):
        name = names[name_at : names.index(0, name_at)].decode()
        if name.endswith(".kd"):
            offset = sections[index].offset + address - sections[index].address
            yield name.removesuffix(".kd"), address, Descriptor(image[offset : offset + DESCRIPTOR_BYTES])


def _disassemble(image: bytes) -> dict[int, Instruction]:
    listing = subprocess.run([tools.objdump(), "-d", "-"], input=image, capture_output=True, timeout=60, check=True)
    lines = re.findall(r"^\t(.*?) *// (\w+):((?: [0-9A-F]{8})+)", listing.stdout.decode(), re.MULTILINE)
    return {int(address, 16): _instruction(text, 4 * len(words.split())) for text, address, words in lines}


@functools.cache
def _instruction(text: str, size: int) -> Instruction:
    name, *parts = text.replace(", ", " ").split()
    operands, modifiers = [], {}
    for part in parts:
        if operand := _operand(part):
            operands.append(operand)
        else:
            key, _, value = part.partition(":")
            modifiers[key] = value
    return Instruction(re.sub(r"_(e32|e64|sdwa|dpp)$", "", name), tuple(operands), modifiers, size, text)


def _operand(text: str) -> Operand | None:
    """Parse an operand; return None for anything else, which the interpreter then has to know as a modifier."""
    if register := re.fullmatch(r"(-)?(\|)?(sext\()?([sv])\[?(\d+)(?::(\d+)\])?[|)]?", text):
        negated, absolute, extended, file, first, last = register.groups()
        return Operand(file, int(first), int(last or first) - int(first) + 1, *map(bool, (negated, absolute, extended)))
    if text in ("vcc", "exec"):
        return Operand("s", VCC if text == "vcc" else EXEC, words=2)
    if re.fullmatch(r"-?\d+\.\d+", text):
        return Operand("constant", int.from_bytes(struct.pack("<f", float(text)), "little"))
    if re.fullmatch(r"-?(\d+|0x[0-9a-f]+)|off", text):
        return Operand("constant", 0 if text == "off" else int(text, 0) % 2**64)
    return None
