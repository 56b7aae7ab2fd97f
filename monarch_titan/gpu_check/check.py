"""What ``monarch-titan check`` does: it looks at this machine's accelerators and their links, and trains on them."""

from __future__ import annotations

import importlib.metadata
import json
import os
import platform
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import torch

from monarch_titan import versions
from monarch_titan.config.loader import load
from monarch_titan.control.events import Step, from_json
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job import GIB, measure
from monarch_titan.gpu_check import devices, float8_kernels, nccl
from monarch_titan.gpu_check.probe_process import NoAnswer, Prober
from monarch_titan.launch.local import Devices, own_devices
from monarch_titan.monitor.summary import RunSummary

SLOW_LINK = 0.5
"""The same for the fastest of its links: not all pairs need to be joined alike."""

PROBE_SECONDS = 180.0
RUN_SECONDS = 420.0

TRAIN = [sys.executable, "-m", "monarch_titan", "train"]
"""What trains, in a process of its own."""

RECIPES = ("llama3_8b_diloco", "llama3_debug")
"""To train, the first that fits into the accelerators' memory."""

TEN_STEPS = (
    *("cluster=local", "data=local_text", "hf_assets_path=byte_tokenizer", "monarch.target_gpu=null"),
    *("checkpoint.enable=false", "metrics.log_freq=1", "training.steps=10", "fault_tolerance.sync_steps=5"),
)

LOG_LINES = 60
"""Of each log that are kept where something is wrong."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Finding:
    """What one look has shown."""

    subject: str
    said: str
    wrong: bool = False
    figures: dict[str, Any] = field(default_factory=dict)


def check(expected: int | None, report: Path | None) -> int:
    """Print the installed packages, then each finding, write all into a file and return the exit code: 1 for a fault.

    Args:
        expected: how many accelerators there are to be; as many as torch finds where it is None.
        report: the file, by default one in the working directory.

    Raises ConfigError where there is nothing to look at, or the file is there already or cannot be written.
    """
    for package in versions.packages():
        print(f"{package.name:<40}{package.version or 'missing':<16}tried: {package.range or 'any version'}")
    print(flush=True)
    if (own := own_devices()) is None:
        raise ConfigError(
            f"this machine must have an accelerator that torch {torch.__version__} can use, and has none."
        )
    path = report or Path(time.strftime("monarch-titan-check-%Y%m%d-%H%M%S.json"))
    try:
        file = path.open("x", encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"--output must be a new file, got {str(path)!r}: {error.strerror}.") from error
    findings: list[Finding] = []
    with file, tempfile.TemporaryDirectory(prefix="monarch-titan-check-") as name:
        for finding in _findings(own, Path(name), expected or len(own.names)):
            findings.append(finding)
            print(f"{finding.subject:<12}{'WRONG' if finding.wrong else 'ok':<7}{finding.said}", flush=True)
        wrong = [finding for finding in findings if finding.wrong]
        logs = {str(log.relative_to(name)): _end(log) for log in sorted(Path(name).rglob("*.log"))} if wrong else {}
        told = {**_machine(own), "findings": [asdict(finding) for finding in findings], "logs": logs}
        json.dump(told, file, indent=1)
    verdict = f"{len(wrong)} of {len(findings)} findings are wrong" if wrong else "all is well"
    print(f"\n{verdict}; {path} has all figures{', and the ends of the logs' if wrong else ''}")
    return 1 if wrong else 0


def _machine(own: Devices) -> dict[str, Any]:
    return {
        "versions": {
            "monarch-titan": importlib.metadata.version(versions.NAME),
            **{package.name: package.version for package in versions.packages()},
        },
        "runtime": {"CUDA": torch.version.cuda, "ROCm": torch.version.hip},
        "system": platform.platform(),
        "accelerators": list(own.names),
    }


def _end(log: Path) -> list[str]:
    return log.read_text(encoding="utf-8", errors="replace").splitlines()[-LOG_LINES:]


def _findings(own: Devices, folder: Path, expected: int) -> Iterator[Finding]:
    """All of them, each when it is made."""
    with _Examination(own, folder) as examination:
        yield from examination.one_by_one(expected)
        if len(examination.sound) > 1:
            yield from examination.links()
        if examination.sound:
            yield examination.operations()
        if len(examination.sound) > 1:
            yield examination.exchanges()
    if examination.sound:
        yield examination.training()


class _Examination:
    """Looks at single accelerators, then at those that are sound; on leaving the ``with`` block they are free to train.

    Args:
        own: this machine's accelerators.
        folder: for logs and runs.
    """

    def __init__(self, own: Devices, folder: Path) -> None:
        self._own, self._folder = own, folder
        # A process for each, which sees no other: one that is broken may keep a process from using any.
        self._probers = [self._prober(index) for index in range(len(own.names))]
        self.sound: list[int] = []
        self._memory = 0

    def __enter__(self) -> _Examination:
        return self

    def __exit__(self, *_: object) -> None:
        for prober in self._probers:
            prober.stop()

    def _prober(self, *indices: int) -> Prober:
        return Prober(self._folder / f"{'_'.join(map(str, indices))}.log", self._environment(indices))

    def _environment(self, indices: Sequence[int]) -> dict[str, str]:
        return self._own.environment(tuple(self._own.names[index] for index in indices), "check")

    # One by one ------------------------------------------------------------------------------------------------------

    def one_by_one(self, expected: int) -> Iterator[Finding]:
        found, errors = devices.measure_all(len(self._probers), self._measured, devices.SLOW)
        for index, error in errors.items():
            yield Finding(subject=f"GPU {index}", wrong=True, said=f"cannot be used: {error}")
        still_slow = devices.slow(found)
        for index, one in found.items():
            said = (
                f"{one.name}, {one.memory / GIB:.0f} GiB: {one.teraflops:.3g} TFLOP/s, copies {one.gigabytes:,.0f} GB/s"
            )
            if one.wrong:
                said = f"computes wrongly: {one.wrong:,} elements of {devices.PRODUCTS} products; {said}"
            if index in still_slow:
                said = f"is slow, at {still_slow[index]:.0%} of the others' rate; {said}"
            if not (wrong := bool(one.wrong) or index in still_slow):
                self.sound.append(index)
            yield Finding(subject=f"GPU {index}", wrong=wrong, said=said, figures=asdict(one))
        for index in range(len(self._own.names), expected):
            said = f"is missing: there are to be {expected}, and torch finds {len(self._own.names)}"
            yield Finding(subject=f"GPU {index}", wrong=True, said=said)
        self._memory = min((found[index].memory for index in self.sound), default=0)

    def _measured(self, index: int) -> devices.Measured:
        return self._probers[index].call(PROBE_SECONDS, devices.measure, 0)

    # Together --------------------------------------------------------------------------------------------------------

    def links(self) -> Iterator[Finding]:
        rates: dict[tuple[int, int], float] = {}
        with self._prober(*self.sound) as prober:
            for source, one in enumerate(self.sound):
                for target, other in enumerate(self.sound):
                    if source == target:
                        continue
                    try:
                        rates[one, other] = prober.call(PROBE_SECONDS, devices.send, source, target)
                    except NoAnswer as why:
                        yield Finding(subject=f"GPU {one} to {other}", wrong=True, said=str(why))
        best = {index: max((rate for pair, rate in rates.items() if index in pair), default=0) for index in self.sound}
        for index, rate in best.items():
            if rate < SLOW_LINK * max(best.values()):
                said = f"has no link faster than {rate:.3g} GB/s, where others have {max(best.values()):.3g}"
                yield Finding(subject=f"GPU {index}", wrong=True, said=said)
        if rates:
            said = f"{min(rates.values()):.3g} to {max(rates.values()):.3g} GB/s from one to another"
            yield Finding(subject="links", said=said, figures={f"{a} to {b}": rate for (a, b), rate in rates.items()})

    def operations(self) -> Finding:
        prober = self._probers[self.sound[0]]
        try:
            if wrong := prober.call(PROBE_SECONDS, float8_kernels.wrong, 0):
                return Finding(subject="FP8", wrong=True, said=f"other bytes than the reference's: {'; '.join(wrong)}")
            rates = prober.call(PROBE_SECONDS, float8_kernels.rates, 0)
        except NoAnswer as why:
            return Finding(subject="FP8", wrong=True, said=str(why))
        least = min(rates, key=rates.__getitem__)
        said = f"all operations write the reference's bytes, at {rates[least]:.0%} of a copy's rate ({least}) or more"
        return Finding(subject="FP8", said=said, figures=rates)

    def exchanges(self) -> Finding:
        store, library = nccl.new_store(), "RCCL" if torch.version.hip else "NCCL"
        address = f"{store.host}:{store.port}"
        survivor, other = (self._probers[index] for index in self.sound[:2])
        survivor.ask(nccl.survive, 0, address)
        died = "alive"
        try:
            other.call(PROBE_SECONDS, nccl.die, 0, address)
        except NoAnswer as death:
            died = str(death)
        other.ask(nccl.succeed, 0, address)
        try:
            seen: nccl.Survived = survivor.answer(PROBE_SECONDS)
        except NoAnswer as why:
            said = f"{library} between two processes: {why}; the other one: {died}. Replicas that have "
            said += "fault_tolerance.process_group=gloo do without it."
            return Finding(subject="exchange", wrong=True, said=said)
        said = f"{library} sums {seen.gigabytes:.3g} GB/s, lets go of a dead process in {seen.let_go:.1f} s and joins "
        said += f"its successor in {seen.reconnected:.1f} s"
        return Finding(subject="exchange", said=said, figures=asdict(seen))

    # A run ----------------------------------------------------------------------------------------------------------

    def training(self) -> Finding:
        """Ten steps of what fits: the memory that it takes, and a rank that is killed, where there are two replicas."""
        replicas = min(2, len(self.sound))
        options = [*TEN_STEPS, f"monarch.num_replicas={replicas}"]
        options.append(f"monarch.procs_per_host={len(self.sound) // replicas}")
        expected = {recipe: measure(load(recipe, *options)).worst.memory.total for recipe in RECIPES}
        recipe = next((name for name in RECIPES if expected[name] < 0.9 * self._memory), RECIPES[-1])
        if replicas > 1:
            options.append("monarch.faults.schedule=['SIGKILL replica 1 at step 7']")
        try:
            events = self._run(recipe, *options)
        except NoAnswer as why:
            return Finding(subject="training", wrong=True, said=f"{recipe}: {why}")
        steps = [event for event in map(from_json, events.read_text().splitlines()) if isinstance(event, Step)]
        figures: dict[str, Any] = {"memory": max(step.memory for step in steps), "expected": expected[recipe] / GIB}
        figures["tokens"] = max(step.tokens / step.seconds for step in steps)
        said = "{}: {memory:.2f} GiB a rank, {expected:.2f} by validate; {tokens:,.0f} tokens/s a replica"
        said = said.format(recipe, **figures)
        if replicas > 1:
            figures["recovery"] = RunSummary.read(events).replicas[1].failures[0].recovery_seconds
            said += f"; a rank was killed, and its replica was back after {figures['recovery']:.1f} s"
        return Finding(subject="training", said=said, figures=figures)

    def _run(self, recipe: str, *options: str) -> Path:
        """The events of a run on all accelerators that are sound. Raises NoAnswer with the reason where it failed."""
        folder = self._folder / "run"
        command = [*TRAIN, recipe, f"dump_folder={folder}", *options]
        environment = {**os.environ, **self._environment(self.sound)}
        with (self._folder / "run.log").open("w") as log:
            output: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            try:
                subprocess.run(command, env=environment, timeout=RUN_SECONDS, check=True, **output)
            except subprocess.TimeoutExpired:
                raise NoAnswer(f"the run had not ended after {RUN_SECONDS:g} s") from None
            except subprocess.CalledProcessError:
                log.flush()
                raise NoAnswer(_end(Path(log.name))[-1]) from None
        return folder / "events.jsonl"
