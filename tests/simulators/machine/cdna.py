"""An interpreter for the instructions that the kernels use on gfx90a, gfx942 and gfx950.

All waves of a grid execute together, as rows of arrays. Where a branch parts them, each part goes on alone.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable

import numpy as np

from tests.simulators.machine import cdna_arithmetic as arithmetic
from tests.simulators.machine import fp8
from tests.simulators.machine.cdna_arithmetic import F32, I32, U32, U64
from tests.simulators.machine.cdna_registers import EXEC_MASK, LANES, Registers
from tests.simulators.machine.code_object import VCC, Instruction, Kernel, Operand
from tests.simulators.machine.memory import Access, Fault, Memory

FP8 = {"gfx942": fp8.FNUZ, "gfx950": fp8.OCP}
"""The format that the conversion instructions mean. gfx90a has none."""

ARGUMENT = 0x7A << 48
"""The address at which a kernel finds its argument."""

ALIGNMENT = 1
"""Of any access to global memory: see kernels/README.md."""

LANE = np.arange(LANES)
SIZES = {"byte": 1, "ubyte": 1, "short": 2, "ushort": 2, "dword": 4, "dwordx2": 8, "dwordx3": 12, "dwordx4": 16}
PARTS = {"DWORD": (0, 32), "WORD_0": (0, 16), "WORD_1": (16, 16)} | {f"BYTE_{i}": (8 * i, 8) for i in range(4)}
"""First bit and number of bits of the parts of a register that an instruction can select."""

HANDLERS: dict[str, Callable[..., None]] = {}


def executes(*patterns: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Register a method for instruction names. It gets the groups of the pattern, and then the operands."""

    def register(method: Callable[..., None]) -> Callable[..., None]:
        HANDLERS.update(dict.fromkeys(patterns, method))
        return method

    return register


def one_of(names: dict[str, object]) -> str:
    return f"({'|'.join(names)})"


@functools.cache
def handler_of(name: str) -> tuple[Callable[..., None], tuple[str, ...]]:
    for pattern, method in HANDLERS.items():
        if match := re.fullmatch(pattern, name):
            return method, match.groups()
    raise Fault("the instruction is unknown")


def run(architecture: str, kernel: Kernel, groups: int, threads: int, argument: bytes, memory: Memory) -> None:
    """Run a grid to its end. Raises Fault."""
    descriptor, waves_per_group = kernel.descriptor, threads // LANES
    if descriptor.argument_bytes != len(argument):
        raise Fault(f"the argument must have {descriptor.argument_bytes} bytes, got {len(argument)}")
    if not descriptor.has_ieee_floats:
        raise Fault("fp32 must round to nearest even and keep subnormals")
    registers = Registers(descriptor, groups * waves_per_group)
    group, wave_in_group = np.divmod(registers.waves[:, None].astype(U32), waves_per_group)
    argument_register, group_register = descriptor.scalar_inputs()
    registers.write(Operand("s", argument_register, words=2), np.full((1, 1), ARGUMENT, U64))
    registers.write(Operand("s", group_register), group)
    registers.write(Operand("v", 0), wave_in_group * LANES + LANE.astype(U32))
    waiting = [(kernel.start, registers)]
    while waiting:
        address, registers = waiting.pop()
        waiting += Waves(architecture, registers, argument, memory).run(kernel.program, address)


class Waves:
    """Waves that have taken the same branches so far."""

    def __init__(self, architecture: str, registers: Registers, argument: bytes, memory: Memory) -> None:
        self.architecture, self.registers, self.argument, self.memory = architecture, registers, argument, memory
        self.modifiers: dict[str, str] = {}
        """Those of the current instruction that its handler has not taken yet."""

    def run(self, program: dict[int, Instruction], address: int) -> list[tuple[int, Registers]]:
        """Run to the end, or to a branch that parts the waves; then return where each part continues."""
        while (instruction := program[address]).name != "s_endpgm":
            address += instruction.size
            if branch := re.fullmatch(r"s_branch|s_cbranch_(execn?z|vccn?z|scc[01])", instruction.name):
                target = address + 4 * int(U32(instruction.operands[0].number).astype(np.int16))
                taken = self.condition(branch[1])
                if taken.all():
                    address = target
                elif taken.any():
                    return [(target, self.registers.of(taken)), (address, self.registers.of(~taken))]
            elif instruction.name not in ("s_nop", "s_waitcnt"):
                self.execute(instruction)
        return []

    def condition(self, name: str | None) -> np.ndarray:
        """Return for each wave whether it takes a branch."""
        if name is None:
            return np.True_
        if name.startswith("scc"):
            return self.registers.scc[:, 0] == (name == "scc1")
        mask = EXEC_MASK if name.startswith("exec") else Operand("s", VCC, words=2)
        return (self.registers.read(mask, 64)[:, 0] != 0) == name.endswith("nz")

    def execute(self, instruction: Instruction) -> None:
        self.modifiers = dict(instruction.modifiers)
        try:
            method, groups = handler_of(instruction.name)
            method(self, *groups, *instruction.operands)
            if self.modifiers:
                raise Fault(f"the modifier {min(self.modifiers)} is unknown")
        except Fault as fault:
            raise Fault(f"{fault}: {instruction.text}") from None

    # Scalar instructions.

    @executes(r"s_load_dword(?:x\d+)?")
    def load_argument(self, to: Operand, base: Operand, offset: Operand) -> None:
        data = self.argument[offset.number : offset.number + 4 * to.words]
        if offset.file != "constant" or len(data) < 4 * to.words or (self.registers.read(base, 64) != ARGUMENT).any():
            raise Fault("a scalar load is outside the argument")
        self.registers.write(to, *np.frombuffer(data, U32).reshape(-1, 1, 1))

    @executes(one_of(arithmetic.SCALAR))
    def scalar(self, name: str, to: Operand, *sources: Operand) -> None:
        accumulator = [to] if name == "s_mulk_i32" else []
        self.registers.write(to, arithmetic.SCALAR[name](*map(self.registers.read, (*sources, *accumulator))))

    @executes(rf"s_{one_of(arithmetic.LOGIC)}_b(32|64)")
    def scalar_logic(self, name: str, bits: str, to: Operand, *sources: Operand) -> None:
        result = arithmetic.LOGIC[name](*(self.registers.read(source, int(bits)) for source in sources))
        self.registers.write(to, result)
        self.registers.scc[:] = result != 0

    @executes(rf"s_{one_of(arithmetic.LOGIC)}_saveexec_b64")
    def save_exec(self, name: str, to: Operand, source: Operand) -> None:
        before = self.registers.read(EXEC_MASK, 64)
        self.scalar_logic(name, "64", EXEC_MASK, source, EXEC_MASK)
        self.registers.write(to, before)

    @executes(r"s_(add|sub)([cb]?)_([iu])32")
    def scalar_sum(self, name: str, carries: str, sign: str, to: Operand, *sources: Operand) -> None:
        dtype = I32 if sign == "i" else U32
        a, b = (self.registers.read(source).view(dtype).astype(np.int64) for source in sources)
        b = b + self.registers.scc if carries else b
        exact = a + b if name == "add" else a - b
        self.registers.write(to, exact.astype(U32))
        self.registers.scc[:] = exact != exact.astype(dtype)

    @executes(rf"s_cmp_{one_of(arithmetic.COMPARISONS)}_([iu])(32|64)")
    def scalar_compare(self, name: str, sign: str, bits: str, *sources: Operand) -> None:
        values = (self.registers.read(source, int(bits)).view(f"{sign}{int(bits) // 8}") for source in sources)
        self.registers.scc[:] = arithmetic.COMPARISONS[name](*values)

    @executes(r"s_cselect_b(32|64)")
    def scalar_select(self, bits: str, to: Operand, *sources: Operand) -> None:
        values = (self.registers.read(source, int(bits)) for source in sources)
        self.registers.write(to, np.where(self.registers.scc, *values))

    @executes("s_mov_b64")
    def scalar_move(self, to: Operand, source: Operand) -> None:
        self.registers.write(to, self.registers.read(source, 64))

    # Vector instructions.

    def inputs(self, *sources: Operand) -> list[np.ndarray]:
        """Read words, or the parts of them that SDWA selects, or the first from the lanes that DPP selects."""
        values = [self.registers.read(source) for source in sources]
        for index, source in enumerate(sources):
            if part := self.modifiers.pop(f"src{index}_sel", None):
                value = values[index].view(I32 if source.sign_extended else U32)
                values[index] = arithmetic.field(value, *PARTS[part]).view(U32)
        if "row_mask" in self.modifiers:
            values[0] = values[0][:, self.other_lanes()]
        return values

    def other_lanes(self) -> np.ndarray:
        """Return the lane from which each lane reads under DPP."""
        if (self.modifiers.pop("row_mask"), self.modifiers.pop("bank_mask")) != ("0xf", "0xf"):
            raise Fault("DPP for some rows or banks is unknown")
        self.modifiers.pop("bound_ctrl", None)  # only matters for what is refused below
        if "quad_perm" in self.modifiers:
            others = LANE // 4 * 4 + np.array(self.flags("quad_perm"))[LANE % 4]
        elif self.modifiers.pop("row_half_mirror", None) is not None:
            others = LANE ^ 7
        else:
            raise Fault("the pattern of DPP is unknown")
        if (self.registers.active & ~self.registers.active[:, others]).any():
            raise Fault("a shuffle needs a lane that does not reach it")
        return others

    def flags(self, modifier: str, default: str = "") -> list[int]:
        """Take a modifier such as ``op_sel:[0,1]``."""
        return [int(digit) for digit in re.findall(r"\d", self.modifiers.pop(modifier, default))]

    def output(self, to: Operand, value: np.ndarray) -> None:
        """Write a word, or the part of it that SDWA selects with zeros around it."""
        if part := self.modifiers.pop("dst_sel", None):
            if self.modifiers.pop("dst_unused") != "UNUSED_PAD":
                raise Fault("a partial write without padding is unknown")
            first, count = PARTS[part]
            value = arithmetic.field(value, 0, count) << first
        self.registers.write(to, value)

    @executes(one_of(arithmetic.VECTOR))
    def vector(self, name: str, to: Operand, *sources: Operand) -> None:
        accumulator = [to] if name == "v_fmac_f32" else []
        self.output(to, arithmetic.VECTOR[name](*self.inputs(*sources, *accumulator)))

    @executes(one_of(arithmetic.WIDE))
    def wide(self, name: str, to: Operand, *sources: Operand) -> None:
        widths, function = arithmetic.WIDE[name]
        self.registers.write(to, function(*map(self.registers.read, sources, widths)))

    @executes(r"v_pk_(add_f32|mul_f32|mov_b32)")
    def packed(self, name: str, to: Operand, *sources: Operand) -> None:
        halves = []
        for selection, default, negation in (("op_sel", "00", "neg_lo"), ("op_sel_hi", "11", "neg_hi")):
            choices = zip(sources, self.flags(selection, default), self.flags(negation, "00"), strict=True)
            halves.append([self.registers.word(source, word) ^ sign << 31 for source, word, sign in choices])
        words = halves[0] if name == "mov_b32" else [arithmetic.VECTOR[f"v_{name}"](*half) for half in halves]
        self.registers.write(to, *words)

    @executes("v_bitop3_b32")
    def bit_operation(self, to: Operand, *sources: Operand) -> None:
        self.output(to, arithmetic.truth_table(int(self.modifiers.pop("bitop3"), 0), *self.inputs(*sources)))

    @executes("v_cndmask_b32")
    def select(self, to: Operand, if_clear: Operand, if_set: Operand, mask: Operand) -> None:
        self.output(to, np.where(~self.registers.read_mask(mask), *self.inputs(if_clear, if_set)))

    @executes(rf"v_cmp_{one_of(arithmetic.COMPARISONS)}_([iu])(32|64)")
    def compare(self, name: str, sign: str, bits: str, to: Operand, *sources: Operand) -> None:
        values = self.inputs(*sources) if bits == "32" else [self.registers.read(source, 64) for source in sources]
        typed = (value.view(f"{sign}{value.itemsize}") for value in values)
        self.registers.write_mask(to, arithmetic.COMPARISONS[name](*typed))

    @executes(r"v_(add|sub)[cb]?(rev)?_co_u32")
    def sum_with_carry(self, name: str, reverse: str | None, to: Operand, carry: Operand, *sources: Operand) -> None:
        a, b = (value.astype(np.int64) for value in self.inputs(*sources[:2])[:: -1 if reverse else 1])
        b = b + self.registers.read_mask(sources[2]) if len(sources) == 3 else b
        exact = a + b if name == "add" else a - b
        self.output(to, exact.astype(U32))
        self.registers.write_mask(carry, exact != exact.astype(U32))

    @executes("v_mad_u64_u32")
    def multiply_add(self, to: Operand, carry: Operand, a: Operand, b: Operand, c: Operand) -> None:
        product = self.registers.read(a).astype(U64) * self.registers.read(b)
        total = product + self.registers.read(c, 64)
        self.registers.write(to, total)
        self.registers.write_mask(carry, total < product)

    @executes("v_div_scale_f32")
    def scale_for_division(self, to: Operand, scaled: Operand, value: Operand, *_: Operand) -> None:
        """Scale nothing: see ``v_div_fixup_f32``."""
        self.registers.write(to, self.registers.read(value))
        self.registers.write_mask(scaled, np.False_)

    @executes("v_cvt_pk_f32_fp8")
    def decode(self, to: Operand, source: Operand) -> None:
        [codes] = self.inputs(source)
        self.registers.write(to, *(FP8[self.architecture].decode(codes >> shift).view(U32) for shift in (0, 8)))

    @executes("v_cvt_pk_fp8_f32")
    def encode(self, to: Operand, *sources: Operand) -> None:
        low, high = (FP8[self.architecture].encode(value.view(F32)) for value in self.inputs(*sources))
        shift = 16 * self.flags("op_sel", "000")[2]
        self.registers.write(to, self.registers.read(to) & 0xFFFF0000 >> shift | (high << 8 | low) << shift)

    # Memory instructions.

    def access(self, address: Operand, base: Operand, size: int) -> Access:
        """Return what the active lanes touch: a vector of addresses, or of offsets from a scalar base."""
        registers = self.registers
        addresses = registers.read(address, 32 * address.words) + registers.read(base, 64)
        offset = int(self.modifiers.pop("offset", "0"), 0)
        waves = registers.waves[registers.active.nonzero()[0]]
        return Access(addresses[registers.active].astype(np.int64) + offset, waves, size)

    @executes(rf"global_load_{one_of(SIZES)}")
    def load(self, kind: str, to: Operand, address: Operand, base: Operand) -> None:
        access = self.access(address, base, SIZES[kind])
        if len(access.addresses):
            data = np.zeros((len(access.addresses), 4 * to.words), np.uint8)
            data[:, : access.size] = self.memory.load(access, ALIGNMENT)
            self.registers.vectors[to.number : to.number + to.words, self.registers.active] = data.view(U32).T

    @executes(rf"global_store_{one_of(SIZES)}(_d16_hi)?")
    def store(self, kind: str, upper_half: str | None, address: Operand, source: Operand, base: Operand) -> None:
        access = self.access(address, base, SIZES[kind])
        if len(access.addresses):
            words = [self.registers.word(source, index)[self.registers.active] for index in range(source.words)]
            data = np.stack(words, axis=1).view(np.uint8)[:, 2 if upper_half else 0 :]
            self.memory.store(access, ALIGNMENT, data[:, : access.size])
