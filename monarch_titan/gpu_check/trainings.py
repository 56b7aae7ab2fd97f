"""The tests of ``check`` that train: compiled gradients, short runs in both modes, and the runs of ``--table``."""

from __future__ import annotations

import functools
import importlib.util
import math
import re
import shutil
import statistics
import tempfile
from collections.abc import Iterator
from dataclasses import replace

import torch

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control.events import (
    CheckpointSaved,
    CopiesOff,
    FaultInjected,
    OuterStep,
    ReplicaFailed,
    ReplicaFinished,
    ReplicaStarted,
    Resumed,
    SourceUsed,
    Step,
)
from monarch_titan.estimate.job_fit import GIB, measure
from monarch_titan.estimate.plan import JobPlan, PlanAssumptions, plan
from monarch_titan.estimate.rates import HardwareRates
from monarch_titan.estimate.throughput import gpu_model
from monarch_titan.gpu_check import gradients
from monarch_titan.gpu_check.devices import GpuMeasurement
from monarch_titan.gpu_check.probe_process import ProbeFailed
from monarch_titan.gpu_check.report import CheckFinding, TableRow, guarded
from monarch_titan.gpu_check.runs import LocalJob, TrialResult, TrialRunner, llama, local_job
from monarch_titan.monitor.summary import RunSummary

LOSS_DIFFERENCE = 0.02
"""The largest difference between the losses of two equal runs. A GPU's kernels add in varying order."""

ALONE = ("monarch.num_replicas=1", "fault_tolerance.enable=false", "training.disable_cuda_graphs=true")

FIRST_STEP = ("training.steps=1", "lr_scheduler.total_steps=1000", "training.max_norm=1e30")
"""A step without clipping, which would spread the error of one gradient to all."""

KILLED_AT = 8

SOURCES = {
    "kill, own copy": (),
    "kill, peer": ("monarch.recovery.copy_interval=0", "monarch.state_transport=tcp"),
}
"""Test -> the options with which a killed replica returns from that source. TCP is the way between two hosts."""

DEEPSEEK_BYTES = 100e9
"""Free disk space for two checkpoints of 3 layers of DeepSeek 16B."""


class TrialTrainings:
    """Trains on ``count`` GPUs like ``gpu``.

    Args:
        rates: those that were measured on this host, for the predictions.
        has_float8: whether the GPUs can compute FP8 experts.
    """

    def __init__(
        self, runner: TrialRunner, count: int, gpu: GpuMeasurement, rates: HardwareRates, *, has_float8: bool
    ) -> None:
        self._runner = runner
        self._count = count
        self._gpu = gpu
        self._rates = rates
        self._has_float8 = has_float8
        self._ranks = max(1, count // 2)
        self._alone: float | None = None
        """Seconds of a step under torchrun."""
        self._window = 100
        """Steps of a window in which a killed replica has the time to return."""

    @functools.cached_property
    def _job(self) -> LocalJob:
        return llama(self._count, self._gpu.memory)

    def _plan(self, job: LocalJob, *options: str) -> JobPlan:
        """Predict a run. For an unknown GPU, the measured rates replace all those of the MI325X that matter here."""
        assumed = PlanAssumptions(network=self._rates.link, rates=self._rates)
        return plan(
            job.config(*options),
            gpu=gpu_model(self._gpu.name, self._gpu.memory) or "MI325X",
            hosts=None,
            assumed=assumed,
        )

    def compiled_gradients(self) -> Iterator[CheckFinding]:
        """Yield the comparison of compiled and uncompiled gradients for Llama, and for DeepSeek with its experts."""
        yield guarded("compiled", lambda: self._gradients("llama", replace(self._job, layers=2), gradients.LIMIT))
        yield guarded("compiled", self._deepseek_gradients)

    def _deepseek_gradients(self) -> CheckFinding:
        """Compare a dense block and one with experts. Its routing is fixed, or rounding would decide near ties."""
        float8 = "on" if self._float8 == "on" else "off"  # TorchTitan does not compile emulated FP8
        job = self._deepseek_job(2, f"float8={float8}", "float8_comm=off", "debug.moe_force_load_balance=true")
        return self._gradients("deepseek", job, gradients.FLOAT8_LIMIT if float8 == "on" else gradients.LIMIT)

    def _gradients(self, name: str, job: LocalJob, limit: float) -> CheckFinding:
        def first_step(kind: str, *options: str) -> dict[str, torch.Tensor]:
            run = self._runner.run(f"{name}_{kind}", job, *ALONE, *FIRST_STEP, *options, torchrun=self._ranks)
            return gradients.take_gradients(run.folder)

        compiled = first_step("compiled", "compile.enable=true", "compile.components=[model,loss]")
        uncompiled = first_step("uncompiled", "compile.enable=false")
        return gradients.compare(job.name, compiled, uncompiled, limit)

    def short(self) -> CheckFinding:
        """Train for ten steps and measure memory. Kill a rank, and time the recovery."""
        job = self._job
        kill = "monarch.faults.schedule=['SIGKILL replica 1 at step 7']"
        run = self._runner.run("run", job, "training.steps=10", "fault_tolerance.sync_steps=5", kill)
        steps = run.of(Step)
        expected = measure(job.config()).worst.memory.total / GIB
        figures = {"memory": max(step.memory for step in steps), "expected": expected}
        figures["tokens"] = steps[0].tokens / run.step_seconds()
        message = "{}: {memory:.2f} GiB per rank, {expected:.2f} by validate; {tokens:,.0f} tokens/s per replica"
        message = message.format(job.name, **figures)
        failure = RunSummary.read(RunFolder(run.folder).events).replicas[1].failures[0]
        # A replica that returns after its peer's last step only heals, and trains no step.
        figures["recovery"] = failure.recovery_seconds or run.of(ReplicaFinished, 1)[-1].time - failure.since
        message += f"; a rank was killed, and its replica was back after {figures['recovery']:.1f} s"
        return CheckFinding(subject="training", message=message, figures=figures)

    def synchronous(self) -> CheckFinding:
        """Train in the synchronous mode. The run fails if the replicas differ in any bit."""
        options = "training.steps=10", "fault_tolerance.semi_sync_method=none"
        run = self._runner.run("synchronous", self._job, *options)
        if failed := [each.error for each in run.of(OuterStep) if not each.committed]:
            raise ProbeFailed(f"an all-reduce of gradients did not commit: {failed[0]}")
        figures = {"tokens": _speed(run), "waiting": statistics.median(each.seconds for each in run.of(OuterStep))}
        message = "2 replicas stayed equal for 10 steps; {tokens:,.0f} tokens/s each, all-reduce in {waiting:.2f} s"
        return CheckFinding(subject="synchronous", message=message.format(**figures), figures=figures)

    def table(self) -> Iterator[CheckFinding]:
        """Yield the findings of ``--table``."""
        yield guarded("one replica", self._against_torchrun)
        yield guarded("two replicas", self._two_replicas)
        for subject, options in SOURCES.items():
            yield guarded(subject, functools.partial(self._kill, subject, options))
        yield guarded("DeepSeek", self._deepseek)

    def _against_torchrun(self) -> CheckFinding:
        options = "training.steps=25", *ALONE
        plain = self._runner.run("torchrun", self._job, *options, torchrun=self._ranks)
        self._alone = plain.step_seconds()
        tokens = plain.of(Step)[0].tokens / self._ranks
        ours = self._runner.run("one", self._job, *options)
        predicted = self._plan(self._job, *options)
        difference = max(abs(a.loss - b.loss) for a, b in zip(plain.of(Step), ours.of(Step), strict=True))
        rows = [
            TableRow(
                "torchrun, median", tokens / self._alone, "tokens/s per GPU", predicted.speed / predicted.efficiency
            ),
            TableRow("monarch-titan, median", tokens / ours.step_seconds(), "tokens/s per GPU", predicted.speed),
            TableRow("largest difference of the losses", difference, "", 0.0),
        ]
        message = f"25 steps of {self._job.name} on {_gpus(self._ranks)}"
        return CheckFinding(subject="one replica", message=message, rows=rows, wrong=not difference <= LOSS_DIFFERENCE)

    def _two_replicas(self) -> CheckFinding:
        options = "training.steps=60", "fault_tolerance.sync_steps=20"
        run = self._runner.run("two", self._job, *options)
        predicted = self._plan(self._job, *options)
        steps = run.of(Step, 0)
        alone = self._alone or math.nan
        self._window = KILLED_AT + round(
            (2 * (steps[0].time - run.of(ReplicaStarted, 0)[0].time) + 10) / run.step_seconds()
        )
        log = (run.folder / "replica_0" / "rank_0.log").read_text(encoding="utf-8", errors="replace")
        reserved = max(map(float, re.findall(r"memory: +([\d.]+)GiB", log)), default=math.nan)
        estimate = predicted.estimate
        off = run.of(CopiesOff)
        copy = statistics.median(step.seconds for step in steps[3:6]) - alone  # the first 6 steps each take a copy
        rows = [
            TableRow(
                "speed of steps 21 to 60",
                100 * 40 * alone / (steps[59].time - steps[19].time),
                "% of torchrun's",
                100 * predicted.efficiency,
            ),
            TableRow(
                "outer step", statistics.median(each.seconds for each in run.of(OuterStep)), "s", predicted.waiting
            ),
            *([] if off else [TableRow("pause for an in-memory checkpoint", copy, "s", predicted.copies.seconds)]),
            TableRow("GPU memory in use", max(step.memory for step in steps), "GiB", estimate.worst.memory.total / GIB),
            TableRow("GPU memory reserved", reserved, "GiB"),
            TableRow(
                "host memory, with the processes",
                run.host_bytes / GIB,
                "GiB",
                2 * estimate.host.peak / GIB,
            ),
        ]
        copies = f"in-memory checkpoints were off: {off[0].reason}" if off else "with in-memory checkpoints"
        message = f"60 steps in windows of 20{', taking turns on one GPU' if self._count == 1 else ''}; {copies}"
        return CheckFinding(subject="two replicas", message=message, rows=rows)

    def _kill(self, subject: str, options: tuple[str, ...]) -> CheckFinding:
        """Kill a rank and time each phase of the recovery. The run fails unless the replicas end equal bit for bit."""
        options += (f"training.steps={self._window}", f"fault_tolerance.sync_steps={self._window}")
        fault = f"monarch.faults.schedule=['SIGKILL replica 1 at step {KILLED_AT}']"
        run = self._runner.run(subject.replace(", ", "_").replace(" ", "_"), self._job, *options, fault)
        killed = run.of(FaultInjected)[0].time
        failed = run.of(ReplicaFailed, 1)[0].time
        started = run.of(ReplicaStarted, 1)[-1].time
        source = run.of(SourceUsed, 1)[-1]
        stepped = next((step.time for step in run.of(Step, 1) if step.time > source.time), math.nan)
        longest = max(step.seconds for step in run.of(Step, 0) if step.time > killed)
        transfer = self._plan(self._job, *options).copying if source.source == "peer" else None
        rows = [
            TableRow("noticed", failed - killed, "s"),
            TableRow("processes started", started - failed, "s"),
            TableRow(
                "model built, kernels compiled, state loaded (plan: only the last)",
                source.time - started,
                "s",
                transfer,
            ),
            TableRow("first step", stepped - source.time, "s"),
            TableRow("longest delay of a peer's step", longest - run.step_seconds(), "s"),
        ]
        return CheckFinding(
            subject=subject, message=f"returned from: {source.source}; the replicas ended equal", rows=rows
        )

    @property
    def _float8(self) -> str:
        """The option of the recipes' group ``float8`` that this host can train with."""
        if not importlib.util.find_spec("torchao"):
            return "off"
        return "on" if self._has_float8 else "emulated"

    def _deepseek_job(self, layers: int, *options: str, has_room: bool = True) -> LocalJob:
        """Return the 671B recipe with the first layers of the 16B model, or of the debug model if those do not fit."""
        options += (f"parallelism.expert_parallel_degree={math.gcd(8, self._ranks)}",)
        make = functools.partial(local_job, layers, "deepseek_v3_671b_float8", 2, self._ranks, *options)
        job = make("model=deepseek_v3_16b")
        if has_room and job.fits(self._count, self._gpu.memory):
            return job
        return make("model=deepseek_v3_debug", "training.seq_len=128", "training.local_batch_size=1")

    def _deepseek(self) -> CheckFinding:
        options = (
            f"float8={self._float8}",
            "fault_tolerance.sync_steps=5",
            "checkpoint.enable=true",
            "checkpoint.interval=10",
            "lr_scheduler.total_steps=20",
            "lr_scheduler.warmup_steps=2",
        )
        job = self._deepseek_job(3, *options, has_room=shutil.disk_usage(tempfile.gettempdir()).free >= DEEPSEEK_BYTES)
        self._runner.run("deepseek", job, "training.steps=10")
        run = self._runner.run("deepseek", job, "training.steps=20")
        predicted = self._plan(job)
        steps = run.of(Step, 0)
        saved = run.of(CheckpointSaved, 0)[0]
        if [each.step for each in run.of(Resumed)] != [10] or len(steps) != 20:
            raise ProbeFailed("the second run did not resume from step 10")
        rows = [
            TableRow(
                "speed, median", _speed(run) / self._ranks, "tokens/s per GPU", predicted.speed / predicted.efficiency
            ),
            *(TableRow(f"loss at step {step}", steps[step - 1].loss, "") for step in (1, 10, 11, 20)),
            TableRow("checkpoint to the temporary folder", saved.seconds, "s", predicted.writing),
        ]
        layers = {
            "on": "FP8 layers and experts",
            "emulated": "emulated FP8 layers, no FP8 experts",
            "off": "no torchao",
        }
        message = f"{job.name}, FP8 communication, {layers[self._float8]}: saved at step 10 and resumed"
        return CheckFinding(subject="DeepSeek", message=message, rows=rows, wrong=not steps[-1].loss < steps[0].loss)


def _speed(run: TrialResult) -> float:
    return run.of(Step, 0)[0].tokens / run.step_seconds()


def _gpus(count: int) -> str:
    return f"{count} GPU{'s' if count > 1 else ''}"
