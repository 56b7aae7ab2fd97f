"""An interpreter for the PTX that the kernels use on sm_80 and sm_89.

Every thread has its own position in the program. Threads at the same position execute together, as arrays, and those
furthest behind go first.
"""

from __future__ import annotations

import operator
import re

import numpy as np

from tests.simulators.machine import fp8
from tests.simulators.machine.memory import Access, Fault, Memory
from tests.simulators.machine.ptx_program import Instruction, Kernel
from tests.simulators.machine.shared_memory import WARP, SharedMemory

SHUFFLE, BALLOT, BARRIER = WAITING = ("shfl.sync.bfly.b32", "vote.sync.ballot.b32", "bar.warp.sync")
"""Instructions that wait for the lanes of their last operand, except for those that have left the kernel."""

UNSET = 0xFFBADBAD_FFBADBAD
"""The content of a register in the threads that have not written it."""

KINDS = {"b": "u", "u": "u", "s": "i"}
"""NumPy's letter for each kind of integer."""

TYPES = {f"{kind}{8 * size}": np.dtype(f"{letter}{size}") for kind, letter in KINDS.items() for size in (1, 2, 4, 8)}
TYPES |= {"f16": np.dtype(np.float16), "f32": np.dtype(np.float32), "pred": np.dtype(bool)}


def permute(low: np.ndarray, high: np.ndarray, selectors: np.ndarray) -> np.ndarray:
    """Pick four of the inputs' eight bytes. The top bit of a selector asks for the byte's sign instead."""
    both, result = high.astype(np.uint64) << 32 | low, np.uint64(0)
    for index in range(4):
        selector = selectors >> 4 * index
        byte = both >> 8 * (selector & 7) & 0xFF
        result = result | np.where(selector & 8, (byte >> 7) * 0xFF, byte) << 8 * index
    return result.astype(np.uint32)


def insert_bits(bits: np.ndarray, into: np.ndarray, first: np.ndarray, count: np.ndarray) -> np.ndarray:
    mask = (1 << count) - 1 << first
    return into & ~mask | bits << first & mask


def multiply_wide(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    return a.astype(f"{a.dtype.kind}{2 * a.itemsize}") * b


INTEGER = {
    "mov": lambda a: a,
    "cvta.to.global": lambda a: a,
    "not": operator.invert,
    "and": operator.and_,
    "or": operator.or_,
    "xor": operator.xor,
    "shl": operator.lshift,
    "shr": operator.rshift,
    "prmt": permute,
    "bfi": insert_bits,
    "abs": np.abs,
    "neg": operator.neg,
    "min": np.minimum,
    "max": np.maximum,
    "add": operator.add,
    "sub": operator.sub,
    "mul.lo": operator.mul,
    "mul.wide": multiply_wide,
    "mad.lo": lambda a, b, c: a * b + c,
    **{f"setp.{name}": getattr(operator, name) for name in ("eq", "ne", "lt", "le", "gt", "ge")},
}

FLOAT = {
    "mov": lambda a: a,
    "add.rn": operator.add,
    "sub.rn": operator.sub,
    "mul.rn": operator.mul,
    "div.rn": operator.truediv,
    "rcp.rn": np.reciprocal,
}
"""Only with ``.rn``: NVIDIA's compiler may fuse operations without it, and ``.approx`` and ``.ftz`` change bits."""

ARITHMETIC = {f"{name}.{kind}": INTEGER[name] for name in INTEGER for kind in TYPES if not kind.startswith("f")}
ARITHMETIC |= {f"{name}.f32": function for name, function in FLOAT.items()} | {"div.u32": operator.floordiv}


def run(kernel: Kernel, groups: int, threads: int, argument: bytes, memory: Memory) -> None:
    """Run a grid to its end. Raises Fault."""
    if kernel.argument_bytes != len(argument):
        raise Fault(f"the argument must have {kernel.argument_bytes} bytes, got {len(argument)}")
    Grid(kernel, groups, threads, argument, memory).run()


class Grid:
    """The threads of one launch."""

    def __init__(self, kernel: Kernel, groups: int, threads: int, argument: bytes, memory: Memory) -> None:
        self.kernel, self.argument, self.memory = kernel, argument, memory
        group, thread = np.divmod(np.arange(groups * threads, dtype=np.uint64), threads)
        self.registers = {"%ctaid.x": group, "%tid.x": thread}
        self.shared = SharedMemory(kernel.shared, groups, threads)
        self.positions = np.zeros(groups * threads, int)
        self.threads = np.arange(groups * threads)
        """Those that execute the current instruction."""

    def run(self) -> None:
        program, labels = self.kernel.program, self.kernel.labels
        waits = (position for position, instruction in enumerate(program) if instruction.name in WAITING)
        meeting_points = {*labels.values(), *waits}
        while len(positions := np.unique(self.positions[self.positions < len(program)])):
            position, together = self.choose(positions)
            self.run_together(position, together, meeting_points)

    def choose(self, positions: np.ndarray) -> tuple[int, np.ndarray]:
        """Return the first position at which threads can go on, and those threads."""
        for position in positions.tolist():
            instruction, here = self.kernel.program[position], self.positions == position
            self.threads = np.flatnonzero(here)
            if instruction.name in WAITING:
                elsewhere = self.lanes(~here & (self.positions < len(self.kernel.program)))
                self.threads = self.threads[self.read(instruction.operands[-1], "b32") & elsewhere == 0]
            if len(self.threads):
                return position, self.threads
        raise Fault(f"lanes wait for each other at different instructions: {instruction.text}")

    def run_together(self, position: int, together: np.ndarray, meeting_points: set[int]) -> None:
        """Run threads up to the next branch, or to where others may join them."""
        while True:
            instruction, self.threads = self.kernel.program[position], together
            position += 1
            if guard := instruction.guard:
                self.threads = together[self.read(guard.lstrip("!"), "pred") != guard.startswith("!")]
            if instruction.name in ("bra", "bra.uni", "ret"):
                target = (
                    self.kernel.labels[instruction.operands[0]] if instruction.operands else len(self.kernel.program)
                )
                self.positions[together] = position
                self.positions[self.threads] = target
                return
            if len(self.threads):
                self.execute(instruction)
            if position in meeting_points:
                self.positions[together] = position
                return

    def lanes(self, chosen: np.ndarray) -> np.ndarray:
        """Return for each executing thread the mask of the chosen threads in its warp, from bools or indices."""
        bits = np.zeros(len(self.positions), bool)
        bits[chosen] = True
        return np.packbits(bits, bitorder="little").view(np.uint32)[self.threads // WARP]

    def read(self, operand: str, kind: str) -> np.ndarray:
        """Read a register, a constant, or a vector of registers as one value."""
        dtype = TYPES[kind]
        if operand.startswith("{"):
            parts = _names(operand)
            values = [self.read(part, f"b{8 * dtype.itemsize // len(parts)}") for part in parts]
            return np.stack(values, axis=1).view(dtype)[:, 0]
        if operand in self.registers:
            bits = self.registers[operand][self.threads]
        elif operand in self.shared.addresses:
            bits = np.full(len(self.threads), self.shared.addresses[operand], np.uint64)
        elif re.match(r"-?\d", operand):
            bits = np.full(len(self.threads), int(re.sub("^0f", "0x", operand).removesuffix("U"), 0) % 2**64, np.uint64)
        elif re.fullmatch(r"%(r|rs|rd|f|p)\d+", operand):  # compilers copy registers whose value does not matter
            bits = np.full(len(self.threads), UNSET, np.uint64)
        else:
            raise Fault(f"the operand {operand} is unknown")
        return bits != 0 if kind == "pred" else bits.astype(f"u{dtype.itemsize}").view(dtype)

    def write(self, operand: str, values: np.ndarray) -> None:
        """Write a register, or split the values over a vector of registers. Signed values are extended."""
        if operand.startswith("{"):
            parts = _names(operand)
            pieces = values.view(f"u{values.itemsize // len(parts)}").reshape(-1, len(parts))
            for part, piece in zip(parts, pieces.T, strict=True):
                self.write(part, piece)
            return
        if operand not in self.registers:
            self.registers[operand] = np.full(len(self.positions), UNSET, np.uint64)
        bits = values.view(f"u{values.itemsize}") if values.dtype.kind == "f" else values
        self.registers[operand][self.threads] = bits.astype(np.uint64)

    def execute(self, instruction: Instruction) -> None:
        name, operands = instruction.name, instruction.operands
        try:
            if match := re.fullmatch(r"ld\.(param|global|shared)(?:\.v[24])?\.(\w+)", name):
                self.load(*match.groups(), *operands)
            elif match := re.fullmatch(r"st\.(global|shared)(?:\.v[24])?\.(\w+)", name):
                self.store(*match.groups(), *operands)
            elif name == SHUFFLE:
                self.shuffle(*operands)
            elif name == BALLOT:
                agreeing = self.threads[self.read(operands[1], "pred")]
                self.write(operands[0], self.lanes(agreeing) & self.read(operands[2], "b32"))
            elif name == BARRIER:
                self.shared.barrier(self.threads)
            else:
                result = self.compute(name, operands[1:])
                self.write(operands[0], result)
        except Fault as fault:
            raise Fault(f"{fault}: {instruction.text}") from None

    def compute(self, name: str, sources: list[str]) -> np.ndarray:
        kind = name.rpartition(".")[2]
        if name in ARITHMETIC:
            return ARITHMETIC[name](*(self.read(source, kind) for source in sources))
        if name == f"selp.{kind}":
            return np.where(self.read(sources[2], "pred"), self.read(sources[0], kind), self.read(sources[1], kind))
        if re.fullmatch(r"cvt\.([su]\d+\.[su]\d+|rn\.f32\.[su]\d+|f32\.f16)", name):
            return self.read(sources[0], kind).astype(TYPES[name.split(".")[-2]])
        if name == "cvt.rn.satfinite.e4m3x2.f32" and self.kernel.architecture >= 89:
            limited = (self.read(source, "f32").clip(-fp8.OCP.largest, fp8.OCP.largest) for source in sources)
            high, low = map(fp8.OCP.encode, limited)
            return high << 8 | low
        if name == "cvt.rn.f16x2.e4m3x2" and self.kernel.architecture >= 89:
            codes = self.read(sources[0], "b16").view(np.uint8)
            return fp8.OCP.decode(codes).astype(np.float16).view(np.uint32)
        raise Fault("the instruction is unknown")

    def shuffle(self, to: str, source: str, distance: str, limits: str, members: str) -> None:
        if (self.read(limits, "b32") != WARP - 1).any():
            raise Fault("a shuffle within parts of a warp is unknown")
        others = self.threads ^ self.read(distance, "b32") % WARP
        present = self.lanes(self.threads) & self.read(members, "b32")
        if not (present >> self.threads % WARP & present >> others % WARP & 1).all():
            raise Fault("a shuffle needs a lane that does not reach it")
        value, _, in_range = to.partition("|")
        self.write(value, self.registers[source][others])
        if in_range:
            self.write(in_range, np.ones(len(others), bool))

    def access(self, space: str, address: str, size: int) -> Access:
        base, offset = _address(address)
        addresses = self.read(base, "s64" if space == "global" else "s32") + offset
        return Access(addresses, self.threads // WARP, size)

    def load(self, space: str, kind: str, to: str, address: str) -> None:
        size = TYPES[kind].itemsize * len(_names(to))
        if space == "param":
            data = np.tile(np.frombuffer(self.argument, np.uint8, size, _address(address)[1]), (len(self.threads), 1))
        elif space == "shared":
            data = self.shared.load(self.access(space, address, size), self.threads)
        else:
            data = self.memory.load(self.access(space, address, size), alignment=size)
        for register, values in zip(_names(to), data.view(TYPES[kind]).T, strict=True):
            self.write(register, values)

    def store(self, space: str, kind: str, address: str, source: str) -> None:
        data = np.stack([self.read(register, kind) for register in _names(source)], axis=1).view(np.uint8)
        access = self.access(space, address, size=data.shape[1])
        if space == "shared":
            self.shared.store(access, self.threads, data)
        else:
            self.memory.store(access, access.size, data)


def _names(registers: str) -> list[str]:
    """Split ``{%r1, %r2}``; a single register stays as it is."""
    return registers.strip("{}").replace(" ", "").split(",")


def _address(operand: str) -> tuple[str, int]:
    """Split ``[%rd1+16]``."""
    base, _, offset = operand.strip("[]").partition("+")
    return base, int(offset or 0)
