"""The ``monarch-titan check`` command: test this host's GPUs and their links, then train on them."""

from __future__ import annotations

import importlib.metadata
import json
import os
import platform
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch

from monarch_titan import versions
from monarch_titan.config.loader import load
from monarch_titan.control.events import Step, from_json
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job import GIB, measure
from monarch_titan.gpu_check import devices, float8_kernels, nccl
from monarch_titan.gpu_check.probe_process import ProbeFailed, Prober
from monarch_titan.gpu_check.report import Finding, new_report, verdict
from monarch_titan.launch.gpu_variables import needed_variables
from monarch_titan.launch.local import Devices, local_devices
from monarch_titan.monitor.summary import RunSummary

SLOW_LINK = 0.5
"""Fraction of the fastest link's rate that each GPU's best link must reach. Other links may be slower by design."""

PROBE_SECONDS = 180.0
RUN_SECONDS = 420.0

TRAIN = [sys.executable, "-m", "monarch_titan", "train"]
"""Command for the training test."""

RECIPES = ("llama3_8b_diloco", "llama3_debug")
"""Recipes for the training test, which uses the first that fits in GPU memory."""

TEN_STEPS = (
    *("cluster=local", "data=local_text", "hf_assets_path=byte_tokenizer", "monarch.target_gpu=null"),
    *("checkpoint.enable=false", "metrics.log_freq=1", "training.steps=10", "fault_tolerance.sync_steps=5"),
)

LOG_LINES = 60
"""Number of final lines of each log that the report includes if a test fails."""


def check(expected: int | None, report: Path | None) -> int:
    """Print the installed packages and the findings, write the report, and return the exit code (1 on failure).

    Args:
        expected: the expected number of GPUs; by default the number that torch finds.
        report: path of the JSON report; by default a new file in the working directory.

    Raises ConfigError if the host has no GPU, or if the report file exists or cannot be written.
    """
    for package in versions.packages():
        print(f"{package.name:<40}{package.version or 'missing':<16}tested: {package.range or 'any version'}")
    print(flush=True)
    if (gpus := local_devices()) is None:
        raise ConfigError(f"this host must have a GPU that torch {torch.__version__} can use, and has none.")
    findings: list[Finding] = []
    with new_report(report) as file, tempfile.TemporaryDirectory(prefix="monarch-titan-check-") as name:
        for finding in _findings(gpus, Path(name), expected or len(gpus.names)):
            findings.append(finding)
            print(finding.line(), flush=True)
        wrong = [finding for finding in findings if finding.wrong]
        logs = {str(log.relative_to(name)): _tail(log) for log in sorted(Path(name).rglob("*.log"))} if wrong else {}
        contents = {**_host_info(gpus), "findings": [finding.to_json() for finding in findings], "logs": logs}
        json.dump(contents, file, indent=1)
    print(f"\n{verdict(findings)}; {file.name} has all figures{' and the last lines of the logs' if wrong else ''}")
    return 1 if wrong else 0


def _host_info(gpus: Devices) -> dict[str, Any]:
    return {
        "versions": {
            "monarch-titan": importlib.metadata.version(versions.NAME),
            **{package.name: package.version for package in versions.packages()},
        },
        "runtime": {"CUDA": torch.version.cuda, "ROCm": torch.version.hip},
        "system": platform.platform(),
        "accelerators": list(gpus.names),
    }


def _tail(log: Path) -> list[str]:
    return log.read_text(encoding="utf-8", errors="replace").splitlines()[-LOG_LINES:]


def variable_findings() -> Iterator[Finding]:
    """Yield the value of each variable that this host's GPUs need."""
    for variable in needed_variables():
        value = os.environ.get(variable.name, variable.value)
        override = "" if value == variable.value else f" (your value; the default is {variable.value})"
        message = f"{variable.name}={value}{override}: {variable.reason}"
        yield Finding(subject="variable", message=message, figures={"source": variable.source})


def _findings(gpus: Devices, folder: Path, expected: int) -> Iterator[Finding]:
    """Run all tests and yield each finding as soon as it is known."""
    yield from variable_findings()
    with _HostCheck(gpus, folder) as host_check:
        yield from host_check.each_gpu(expected)
        if len(host_check.healthy) > 1:
            yield from host_check.links()
        if host_check.healthy:
            yield host_check.operations()
        if len(host_check.healthy) > 1:
            yield host_check.exchanges()
    if host_check.healthy:
        yield host_check.training()


class _HostCheck:
    """Tests each GPU, then the healthy ones together. Leaving the ``with`` block frees the GPUs for training.

    Args:
        gpus: this host's GPUs.
        folder: folder for logs and the training run.
    """

    def __init__(self, gpus: Devices, folder: Path) -> None:
        self._gpus, self._folder = gpus, folder
        # One process per GPU, which sees only that GPU: a broken GPU can keep a process from using any.
        self._probers = [self._prober(index) for index in range(len(gpus.names))]
        self.healthy: list[int] = []
        self._memory = 0

    def __enter__(self) -> _HostCheck:
        return self

    def __exit__(self, *_: object) -> None:
        for prober in self._probers:
            prober.stop()

    def _prober(self, *indices: int) -> Prober:
        return Prober(self._folder / f"{'_'.join(map(str, indices))}.log", self._environment(indices))

    def _environment(self, indices: Sequence[int]) -> dict[str, str]:
        return self._gpus.environment(tuple(self._gpus.names[index] for index in indices), "check")

    def each_gpu(self, expected: int) -> Iterator[Finding]:
        measurements, errors = devices.measure_all(len(self._probers), self._measure, devices.SLOW)
        for index, error in errors.items():
            yield Finding(subject=f"GPU {index}", wrong=True, message=f"cannot be used: {error}")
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
            yield Finding(subject=f"GPU {index}", wrong=wrong, message=message, figures=asdict(gpu))
        for index in range(len(self._gpus.names), expected):
            message = f"is missing: expected {expected} GPUs, torch finds {len(self._gpus.names)}"
            yield Finding(subject=f"GPU {index}", wrong=True, message=message)
        self._memory = min((measurements[index].memory for index in self.healthy), default=0)

    def _measure(self, index: int) -> devices.Measurement:
        return self._probers[index].call(PROBE_SECONDS, devices.measure, 0)

    def links(self) -> Iterator[Finding]:
        rates: dict[tuple[int, int], float] = {}
        with self._prober(*self.healthy) as prober:
            for source, gpu in enumerate(self.healthy):
                for target, other in enumerate(self.healthy):
                    if source == target:
                        continue
                    try:
                        rates[gpu, other] = prober.call(PROBE_SECONDS, devices.send, source, target)
                    except ProbeFailed as error:
                        yield Finding(subject=f"GPU {gpu} to {other}", wrong=True, message=str(error))
        best = {
            index: max((rate for pair, rate in rates.items() if index in pair), default=0) for index in self.healthy
        }
        for index, rate in best.items():
            if rate < SLOW_LINK * max(best.values()):
                message = f"has no link faster than {rate:.3g} GB/s, while others reach {max(best.values()):.3g}"
                yield Finding(subject=f"GPU {index}", wrong=True, message=message)
        if rates:
            message = f"{min(rates.values()):.3g} to {max(rates.values()):.3g} GB/s between GPUs"
            yield Finding(
                subject="links", message=message, figures={f"{a} to {b}": rate for (a, b), rate in rates.items()}
            )

    def operations(self) -> Finding:
        prober = self._probers[self.healthy[0]]
        try:
            if wrong := prober.call(PROBE_SECONDS, float8_kernels.wrong, 0):
                return Finding(
                    subject="FP8", wrong=True, message=f"results differ from the reference: {'; '.join(wrong)}"
                )
            rates = prober.call(PROBE_SECONDS, float8_kernels.rates, 0)
        except ProbeFailed as error:
            return Finding(subject="FP8", wrong=True, message=str(error))
        slowest = min(rates, key=rates.__getitem__)
        message = f"all operations match the reference, at {rates[slowest]:.0%} of a copy's rate ({slowest}) or more"
        return Finding(subject="FP8", message=message, figures=rates)

    def exchanges(self) -> Finding:
        store, library = nccl.new_store(), "RCCL" if torch.version.hip else "NCCL"
        address = f"{store.host}:{store.port}"
        survivor, other = (self._probers[index] for index in self.healthy[:2])
        survivor.submit(nccl.run_survivor, 0, address)
        peer_status = "alive"
        try:
            other.call(PROBE_SECONDS, nccl.run_victim, 0, address)
        except ProbeFailed as error:
            peer_status = str(error)
        other.submit(nccl.run_successor, 0, address)
        try:
            recovery: nccl.Recovery = survivor.result(PROBE_SECONDS)
        except ProbeFailed as error:
            message = f"{library} between two processes: {error}; the peer: {peer_status}. "
            message += "To avoid it between replicas, set fault_tolerance.process_group=gloo."
            return Finding(subject="exchange", wrong=True, message=message)
        message = f"{library} sums {recovery.gigabytes:.3g} GB/s, drops a failed process in "
        message += f"{recovery.let_go:.1f} s and joins its replacement in {recovery.reconnected:.1f} s"
        return Finding(subject="exchange", message=message, figures=asdict(recovery))

    def training(self) -> Finding:
        """Train for ten steps and measure memory. With two replicas, also kill a rank and time the recovery."""
        replicas = min(2, len(self.healthy))
        options = [*TEN_STEPS, f"monarch.num_replicas={replicas}"]
        options.append(f"monarch.procs_per_host={len(self.healthy) // replicas}")
        expected = {recipe: measure(load(recipe, *options)).worst.memory.total for recipe in RECIPES}
        recipe = next((name for name in RECIPES if expected[name] < 0.9 * self._memory), RECIPES[-1])
        if replicas > 1:
            options.append("monarch.faults.schedule=['SIGKILL replica 1 at step 7']")
        try:
            events = self._run(recipe, *options)
        except ProbeFailed as error:
            return Finding(subject="training", wrong=True, message=f"{recipe}: {error}")
        steps = [event for event in map(from_json, events.read_text().splitlines()) if isinstance(event, Step)]
        figures: dict[str, Any] = {"memory": max(step.memory for step in steps), "expected": expected[recipe] / GIB}
        figures["tokens"] = max(step.tokens / step.seconds for step in steps)
        message = "{}: {memory:.2f} GiB per rank, {expected:.2f} by validate; {tokens:,.0f} tokens/s per replica"
        message = message.format(recipe, **figures)
        if replicas > 1:
            figures["recovery"] = RunSummary.read(events).replicas[1].failures[0].recovery_seconds
            message += f"; a rank was killed, and its replica was back after {figures['recovery']:.1f} s"
        return Finding(subject="training", message=message, figures=figures)

    def _run(self, recipe: str, *options: str) -> Path:
        """Train on all healthy GPUs and return the event file. Raises ProbeFailed if the run fails."""
        folder = self._folder / "run"
        command = [*TRAIN, recipe, f"dump_folder={folder}", *options]
        environment = {**os.environ, **self._environment(self.healthy)}
        with (self._folder / "run.log").open("w") as log:
            output: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            try:
                subprocess.run(command, env=environment, timeout=RUN_SECONDS, check=True, **output)
            except subprocess.TimeoutExpired:
                raise ProbeFailed(f"the run did not finish within {RUN_SECONDS:g} s") from None
            except subprocess.CalledProcessError:
                log.flush()
                raise ProbeFailed(_tail(Path(log.name))[-1]) from None
        return folder / "events.jsonl"
