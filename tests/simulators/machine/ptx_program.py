"""PTX files, parsed into kernels."""

from __future__ import annotations

import re
from dataclasses import dataclass


@dataclass(frozen=True)
class Instruction:
    guard: str | None
    """The predicate, with ``!`` if it is negated."""
    name: str
    operands: list[str]
    text: str


@dataclass(frozen=True)
class Kernel:
    architecture: int
    argument_bytes: int
    shared: dict[str, int]
    """Bytes of each array in shared memory."""
    program: list[Instruction]
    labels: dict[str, int]


def kernels(image: bytes) -> dict[str, Kernel]:
    """Return the kernels of a PTX file by name."""
    head, *entries = re.sub(r"//.*", "", image.decode()).split(".visible .entry ")
    return {entry.partition("(")[0]: _kernel(head, entry) for entry in entries}


def _kernel(head: str, entry: str) -> Kernel:
    signature, _, body = entry.partition("{")
    program, labels = [], {}
    for label, statement in re.findall(r"[\s{}]*(?:(\$\w+):|([^;]+);)", body):
        if label:
            labels[label] = len(program)
        elif not statement.startswith("."):  # a declaration
            text = " ".join(statement.split())
            guard, name, operands = re.fullmatch(r"(?:@(\S+) )?(\S+) ?(.*)", text).groups()
            program.append(Instruction(guard, name, re.findall(r"\{.*?\}|[^, ]+", operands), text))
    arrays = re.findall(r"\.shared \.align \d+ \.b8 (\w+)\[(\d+)\]", head + body)
    return Kernel(
        architecture=int(re.search(r"\.target sm_(\d+)", head)[1]),
        argument_bytes=int(re.search(r"_param_0\[(\d+)\]", signature)[1]),
        shared={name: int(size) for name, size in arrays if name in body},
        program=program,
        labels=labels,
    )
