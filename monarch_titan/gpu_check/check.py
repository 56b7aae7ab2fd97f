"""The ``monarch-titan check`` command: test this host's GPUs and their links, then train on them."""

from __future__ import annotations

import functools
import importlib.metadata
import json
import platform
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from monarch_titan import upstream
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.rates import HardwareRates
from monarch_titan.gpu_check.host import HostCheck
from monarch_titan.gpu_check.report import (
    TABLE_FOOT,
    CheckFinding,
    guarded,
    new_report,
    report_of,
    slowest_rates,
    table_heading,
    table_lines,
    verdict,
)
from monarch_titan.gpu_check.trainings import TrialTrainings
from monarch_titan.host.rdma_cards import rdma_fault
from monarch_titan.installation import versions
from monarch_titan.launch.gpu_variables import needed_variables
from monarch_titan.launch.local import VisibleDevices, local_devices

LOG_LINES = 60
"""Number of final lines of each log that the report includes if a test fails."""


def check(expected: int | None, report: Path | None, *, table: bool = False) -> int:
    """Print the installed packages and the findings, write the report, and return the exit code (1 on failure).

    Args:
        expected: the expected number of GPUs; by default the number that torch finds.
        report: path of the JSON report; by default a new file in the working directory.
        table: run the longer tests, and print nothing but Markdown to stdout.

    Raises ConfigError if the host has no GPU, or if the report file exists or cannot be written.
    """
    if not table:
        for package in versions.packages():
            print(f"{package.name:<40}{package.version or 'missing':<16}tested: {package.range or 'any version'}")
        print(flush=True)
    if (gpus := local_devices()) is None:
        raise ConfigError(f"this host must have a GPU that torch {torch.__version__} can use, and has none.")
    findings: list[CheckFinding] = []

    def rates() -> HardwareRates:
        return HardwareRates().with_measured(slowest_rates(findings))

    with new_report(report) as file, tempfile.TemporaryDirectory(prefix="monarch-titan-check-") as name:
        if table:
            print(table_heading(_host_info(gpus), time.strftime("%F")), flush=True)
        try:
            for finding in _findings(gpus, Path(name), expected or len(gpus.names), table=table, rates=rates):
                findings.append(finding)
                print(table_lines(finding) if table else finding.line(), flush=True)
        finally:  # an interrupted check keeps what it has measured
            wrong = any(finding.wrong for finding in findings)
            needs_logs = wrong or not all(finding.finished for finding in findings)
            paths = sorted(Path(name).rglob("*.log"))
            logs = {str(log.relative_to(name)): _tail(log) for log in paths} if needs_logs else {}
            json.dump({**_host_info(gpus), **report_of(findings), "logs": logs}, file, indent=1)
    if table:
        print(f"\n{TABLE_FOOT}", flush=True)
    last = f"{verdict(findings)}; {file.name} has all figures{' and the last lines of the logs' if needs_logs else ''}"
    print(f"\n{last}", file=sys.stderr if table else sys.stdout)
    return 1 if wrong else 0


def _host_info(gpus: VisibleDevices) -> dict[str, Any]:
    return {
        "versions": {
            "monarch-titan": importlib.metadata.version(versions.NAME),
            **{package.name: package.version for package in versions.packages()},
        },
        "runtime": {"CUDA": torch.version.cuda, "ROCm": upstream.rocm_version()},
        "system": platform.platform(),
        "accelerators": list(gpus.names),
    }


def _tail(log: Path) -> list[str]:
    return log.read_text(encoding="utf-8", errors="replace").splitlines()[-LOG_LINES:]


def rocm_findings() -> Iterator[CheckFinding]:
    """Yield the known faults of torch's ROCm version."""
    version = upstream.rocm_version()
    faults = upstream.rocm_faults().values()
    if version and not faults:
        yield CheckFinding(subject="ROCm", message=f"{version} has no known fault")
    for fault in faults:
        message = f"{version}: {fault.describe()}"
        yield CheckFinding(subject="ROCm", note=True, message=message, figures={"source": fault.source})


def variable_findings() -> Iterator[CheckFinding]:
    """Yield the value of each variable that this host's GPUs need."""
    for variable in needed_variables():
        name, value = variable.current()
        override = "" if value == variable.value else f" (your value; the default is {variable.value})"
        message = f"{name}={value}{override}: {variable.reason}"
        yield CheckFinding(subject="variable", message=message, figures={"source": variable.source})


def rdma_findings() -> Iterator[CheckFinding]:
    """Yield a finding if this host has RDMA cards that cannot be opened."""
    if fault := rdma_fault():
        yield CheckFinding(subject="RDMA", wrong=True, message=fault)


def _findings(
    gpus: VisibleDevices, folder: Path, expected: int, *, table: bool, rates: Callable[[], HardwareRates]
) -> Iterator[CheckFinding]:
    """Run all tests and yield each finding as soon as it is known. ``rates`` returns the rates measured so far."""
    yield from rocm_findings()
    yield from variable_findings()
    yield from rdma_findings()
    with HostCheck(gpus, folder) as host:
        yield from host.each_gpu(expected)
        if not (count := len(host.healthy)):
            return
        if count > 1:
            yield from host.links()
        yield host.operations()
        fault = host.experts_fault()
        if table:
            yield CheckFinding(
                subject="FP8 experts", message=f"not available: {fault}" if fault else "their product is right"
            )
            yield host.against_plan(rates())
            yield guarded("to the host", host.transfers)
        if count > 1:
            backends = ("nccl", "gloo") if upstream.accelerator() == "cuda" else ("gloo",)
            for backend in backends if table else ():
                yield guarded(backend, functools.partial(host.sums, backend, rates()))
            yield host.lost_peer(table=table)
    runner = host.runner()
    trainings = TrialTrainings(runner, count, host.gpu, rates(), has_float8=not fault)
    if upstream.accelerator() == "cuda":  # only CUDA and ROCm compile
        yield from trainings.compiled_gradients()
    yield from trainings.table() if table else [guarded("training", trainings.short)]
    yield guarded("synchronous", trainings.synchronous)
    for subject, reason in runner.fallbacks.items():
        yield CheckFinding(subject=subject, note=True, message=reason)
