"""The tests of this host's GPUs that need no training: each GPU, their links, the FP8 kernels and the exchange."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, TypeVar

import torch

from monarch_titan import upstream
from monarch_titan.estimate import overheads
from monarch_titan.estimate.job_fit import GIB
from monarch_titan.estimate.rates import HardwareRates
from monarch_titan.estimate.throughput import COPY_EFFICIENCY, GPUS, gpu_model
from monarch_titan.gpu_check import devices, float8_kernels, nccl, transfers
from monarch_titan.gpu_check.probe_process import ProbeFailed, ProbeProcess
from monarch_titan.gpu_check.report import CheckFinding, TableRow
from monarch_titan.gpu_check.runs import TrialRunner
from monarch_titan.launch.local import VisibleDevices
from monarch_titan.options.sections import FaultTolerance
from monarch_titan.rank.process_groups import backend_of

T = TypeVar("T")

SLOW_LINK = 0.5
"""Fraction of the fastest link's rate that each GPU's best link must reach. Other links may be slower by design."""

PROBE_SECONDS = 180.0

OUTER_STEP_BYTES = 4 * 10**9
"""The pseudo-gradient of one of 8 ranks of Llama 8B."""


class HostCheck:
    """Tests each GPU, then the healthy ones together. Leaving the ``with`` block frees the GPUs for training.

    Args:
        gpus: this host's GPUs.
        folder: folder for logs and the training run.
    """

    def __init__(self, gpus: VisibleDevices, folder: Path) -> None:
        self._gpus = gpus
        self._folder = folder
        # One process per GPU, which sees only that GPU: a broken GPU can keep a process from using any.
        self._probers = [self._prober(index) for index in range(len(gpus.names))]
        self.healthy: list[int] = []
        self._measurements: dict[int, devices.GpuMeasurement] = {}

    @property
    def gpu(self) -> devices.GpuMeasurement:
        """The healthy GPU with the least memory."""
        return min((self._measurements[index] for index in self.healthy), key=lambda each: each.memory)

    def __enter__(self) -> HostCheck:
        return self

    def __exit__(self, *_: object) -> None:
        for prober in self._probers:
            prober.stop()

    def _prober(self, *indices: int) -> ProbeProcess:
        return ProbeProcess(self._folder / f"{'_'.join(map(str, indices))}.log", self._environment(indices))

    def _environment(self, indices: Sequence[int]) -> dict[str, str]:
        return self._gpus.environment(tuple(self._gpus.names[index] for index in indices))

    def each_gpu(self, expected: int) -> Iterator[CheckFinding]:
        measurements, errors = devices.measure_all(len(self._probers), self._measure, devices.SLOW)
        for index, error in errors.items():
            yield CheckFinding(subject=f"GPU {index}", wrong=True, message=f"cannot be used: {error}")
        still_slow = devices.slow(measurements, devices.SLOW)
        for index, gpu in measurements.items():
            message = (
                f"{gpu.name}, {gpu.memory / GIB:.0f} GiB: {gpu.teraflops:.3g} TFLOP/s, copies {gpu.gigabytes:,.0f} GB/s"
            )
            if gpu.wrong:
                message = f"computes wrong results: {gpu.wrong:,} elements of {devices.PRODUCTS} products; {message}"
            if index in still_slow:
                message = f"is slow, at {still_slow[index]:.0%} of the others' rate; {message}"
            if not (wrong := bool(gpu.wrong) or index in still_slow):
                self.healthy.append(index)
            rates = {"products": gpu.teraflops * 1e12, "memory": gpu.gigabytes * 1e9}
            yield CheckFinding(subject=f"GPU {index}", wrong=wrong, message=message, figures=asdict(gpu), rates=rates)
        for index in range(len(self._gpus.names), expected):
            message = f"is missing: expected {expected} GPUs, torch finds {len(self._gpus.names)}"
            yield CheckFinding(subject=f"GPU {index}", wrong=True, message=message)
        self._measurements = measurements

    def against_plan(self, rates: HardwareRates) -> CheckFinding:
        """Put the rates of the slowest GPU beside those that ``plan`` has for its model."""
        known = GPUS.get(gpu_model(self.gpu.name, self.gpu.memory) or "")
        products, memory = (known.bf16 / 1e12, COPY_EFFICIENCY * known.bandwidth / 1e9) if known else (None, None)
        rows = [
            TableRow("matrix products", (rates.products or math.nan) / 1e12, "TFLOP/s", products),
            TableRow("memory", (rates.memory or math.nan) / 1e9, "GB/s", memory),
        ]
        message = "the slowest GPU" if known else f"the slowest GPU; plan does not know {self.gpu.name}"
        return CheckFinding(subject="rates", message=message, rows=rows)

    def _measure(self, index: int) -> devices.GpuMeasurement:
        return self._probers[index].call(PROBE_SECONDS, devices.measure, 0)

    def links(self) -> Iterator[CheckFinding]:
        rates: dict[tuple[int, int], float] = {}
        with self._prober(*self.healthy) as prober:
            for source, gpu in enumerate(self.healthy):
                for target, other in enumerate(self.healthy):
                    if source == target:
                        continue
                    try:
                        rates[gpu, other] = prober.call(PROBE_SECONDS, devices.send, source, target)
                    except ProbeFailed as error:
                        yield CheckFinding(subject=f"GPU {gpu} to {other}", wrong=True, message=str(error))
        best = {
            index: max((rate for pair, rate in rates.items() if index in pair), default=0) for index in self.healthy
        }
        for index, rate in best.items():
            if rate < SLOW_LINK * max(best.values()):
                message = f"has no link faster than {rate:.3g} GB/s, while others reach {max(best.values()):.3g}"
                yield CheckFinding(subject=f"GPU {index}", wrong=True, message=message)
        if rates:
            message = f"{min(rates.values()):.3g} to {max(rates.values()):.3g} GB/s between GPUs"
            figures = {f"{a} to {b}": rate for (a, b), rate in rates.items()}
            # A switch gives one pair the whole rate. AMD's GPUs have a link for each pair, and a collective uses all.
            link = 1e9 * min(rates.values()) * (len(self.healthy) - 1 if torch.version.hip else 1)
            yield CheckFinding(subject="links", message=message, figures=figures, rates={"link": link})

    def operations(self) -> CheckFinding:
        prober = self._probers[self.healthy[0]]
        try:
            if wrong := prober.call(PROBE_SECONDS, float8_kernels.wrong, 0, False):
                return CheckFinding(
                    subject="FP8", wrong=True, message=f"results differ from the reference: {'; '.join(wrong)}"
                )
            if wrong := prober.call(PROBE_SECONDS, float8_kernels.wrong, 0, True):
                return CheckFinding(
                    subject="FP8", note=True, message=f"{float8_kernels.SPECIAL_DIFFER}: {'; '.join(wrong)}"
                )
            rates = prober.call(PROBE_SECONDS, float8_kernels.rates, 0)
        except ProbeFailed as error:
            return CheckFinding(subject="FP8", wrong=True, message=str(error))
        slowest = min(rates, key=rates.__getitem__)
        message = (
            f"all operations match the reference, at {rates[slowest]:.0%} of the rate of memcpy ({slowest}) or more"
        )
        return CheckFinding(subject="FP8", message=message, figures=rates)

    def transfers(self) -> CheckFinding:
        """Copy from all GPUs to host memory at once."""
        probers = [self._probers[index] for index in self.healthy]
        assumed = HardwareRates()
        size = min(_on_all(probers, transfers.prepare, [(0,)] * len(probers)))
        rates = {
            kind: size / max(_on_all(probers, transfers.seconds, [(kind,)] * len(probers))) for kind in transfers.KINDS
        }
        rows = [
            TableRow(kind, rate / 1e9, "GB/s", assumed.pinned / 1e9 if kind == "pinned" else None)
            for kind, rate in rates.items()
        ]
        message = "the slowest GPU, while all copy"
        return CheckFinding(subject="to the host", message=message, rows=rows, rates={"pinned": rates["pinned"]})

    def sums(self, backend: str, rates: HardwareRates) -> CheckFinding:
        """Time the exchange of an outer step between two GPUs."""
        store = nccl.new_store()
        size = self._exchanged_bytes(table=True)
        arguments = [(0, f"{store.host}:{store.port}", backend, rank, size) for rank in range(2)]
        seconds = _on_all([self._probers[index] for index in self.healthy[:2]], nccl.time_sums, arguments)[0]
        rate = rates.gloo if backend == "gloo" else rates.link or math.nan
        rows = [
            TableRow(name, taken, "s", exchange.transfer_seconds(rate, rates))
            for name, taken, float8 in zip(("float32", "FP8"), seconds, (False, True), strict=True)
            for exchange in [overheads.count_exchange(backend, size // 4, replicas=2, float8=float8)]
        ]
        on_wire = max(seconds[0] - 2 * size / rates.pinned, seconds[0] / 10)
        message = f"the all-reduce of {size / 1e9:.2g} GB of two GPUs"
        measured = {"gloo": size / on_wire} if backend == "gloo" else {}
        return CheckFinding(subject=nccl.library_name(backend), message=message, rows=rows, rates=measured)

    def _exchanged_bytes(self, *, table: bool) -> int:
        return min(OUTER_STEP_BYTES, self.gpu.memory // 16) if table else min(2**28, self.gpu.memory // 64)

    def lost_peer(self, *, table: bool) -> CheckFinding:
        """Kill one of two processes before a sum, with the backend that replicas use by default."""
        store = nccl.new_store()
        backend = backend_of(FaultTolerance(), on_gpus=upstream.accelerator() == "cuda")
        arguments = (0, f"{store.host}:{store.port}", backend, self._exchanged_bytes(table=table))
        library = nccl.library_name(backend)
        survivor, other = (self._probers[index] for index in self.healthy[:2])
        survivor.submit(nccl.run_survivor, *arguments)
        peer_status = "alive"
        try:
            other.call(PROBE_SECONDS, nccl.run_victim, *arguments)
        except ProbeFailed as error:
            peer_status = str(error)
        other.submit(nccl.run_successor, *arguments)
        try:
            recovery: nccl.AbortMeasurement = survivor.result(PROBE_SECONDS)
            if table and upstream.accelerator() == "cuda":
                survivor.call(PROBE_SECONDS, time.sleep, nccl.WATCH_SECONDS)
        except ProbeFailed as error:
            message = f"{library} between two processes: {error}; the peer: {peer_status}."
            if backend == "nccl":
                message += " To avoid it between replicas, set fault_tolerance.process_group=gloo."
            return CheckFinding(subject="exchange", wrong=True, message=message)
        message = f"{library} all-reduces {recovery.gigabytes:.3g} GB/s, aborts an all-reduce with a dead process in "
        message += f"{recovery.let_go:.1f} s and joins its replacement in {recovery.reconnected:.1f} s"
        return CheckFinding(subject="exchange", message=message, figures=asdict(recovery))

    def experts_fault(self) -> str:
        """Return the reason why the GPUs cannot compute FP8 experts, or ""."""
        try:
            return self._probers[self.healthy[0]].call(PROBE_SECONDS, devices.experts_fault, 0)
        except ProbeFailed as error:
            return str(error)

    def runner(self) -> TrialRunner:
        """Return a runner that trains on all healthy GPUs."""
        return TrialRunner(self._folder, {**os.environ, **self._environment(self.healthy)})


def _on_all(
    probers: Sequence[ProbeProcess], function: Callable[..., T], arguments: Sequence[tuple[Any, ...]]
) -> list[T]:
    """Call a function in several processes at once. If one fails, all are stopped, because the others may hang."""
    try:
        for prober, each in zip(probers, arguments, strict=True):
            prober.submit(function, *each)
        return [prober.result(PROBE_SECONDS) for prober in probers]
    except ProbeFailed:
        for prober in probers:
            prober.stop()
        raise
