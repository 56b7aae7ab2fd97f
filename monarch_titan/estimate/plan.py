"""``monarch-titan plan``: estimate a job's throughput and the cost of synchronization and failures."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from monarch_titan import titan
from monarch_titan.control.copies import automatic_interval
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job import Estimate, measure
from monarch_titan.estimate.throughput import NETWORK_EFFICIENCY, Gpu, Layout, exchange, find_gpu, sensitivity, step
from monarch_titan.options.given import require
from monarch_titan.titan.port import Costs

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table

    from monarch_titan.options.sections import FaultTolerance
    from monarch_titan.training.trainer import MonarchTrainer

DAY = 86_400
FLOAT8_BYTES = 33 / 32
"""Bytes per element that replicas exchange in FP8, including the scales."""

SYNC_STEPS = (5, 20, 50, 100, 200, 500)
"""The values of ``sync_steps`` to compare. DiLoCo was published with 100 to 500."""

HOST_COPY_RATE = 5e9
"""Assumed bytes per second from one GPU into a copy in host memory, while all GPUs of the host copy."""

BAR_WIDTH = 24
"""Characters of the longest bar."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Assumptions:
    """Inputs of a plan that are not part of the configuration."""

    days: float = 150.0
    """Mean time between failures of one host, in days."""
    recovery: float = 120.0
    """Seconds until a failed replica trains again."""
    network: float | None = None
    """Bytes per second from one GPU to other replicas. Defaults to the GPU's bandwidth to other hosts."""
    speed: float | None = None
    """Measured tokens per second and GPU of a single replica, if known."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Plan:
    """The estimated performance of a job."""

    estimate: Estimate
    costs: Costs
    layout: Layout
    gpu: Gpu
    times: dict[str, float]
    """Seconds per step, by purpose."""
    sync_steps: int
    waiting: float
    """Seconds that an outer step adds to the steps before it."""
    copying: float
    """Seconds that a restarted replica needs to copy a peer's state."""
    heals_at_once: bool
    """Whether it does so within the window. Otherwise it waits for an outer step, and all replicas wait for it."""
    copy_interval: int
    """Steps between two copies in host memory; 0 without copies."""
    copy_delay: float
    """Seconds by which such a copy outlasts the step that it overlaps with."""
    mirrored: bool
    """Whether the copies survive the loss of a host."""
    others_wait: bool
    """Whether one failure leaves too few replicas to continue."""
    network: float
    """Bytes per second from one GPU to other replicas."""
    sensitivities: dict[str, float]
    """Relative gain in speed per relative gain in each hardware rate."""
    assumed: Assumptions

    @property
    def step(self) -> float:
        return sum(self.times.values())

    @property
    def efficiency(self) -> float:
        """The speed of a synchronized replica relative to a single replica."""
        return 1 - self.lost(self.sync_steps)[0]

    @property
    def speed(self) -> float:
        """Tokens per second and GPU."""
        return self.layout.tokens / self.layout.ranks / self.step * self.efficiency * (1 - self.copy_share)

    @property
    def copy_share(self) -> float:
        """The share of the time that training waits for copies in host memory."""
        return self.copy_delay and self.copy_delay / (self.copy_delay + self.copy_interval * self.step)

    @property
    def mfu(self) -> float:
        return self.speed * self.costs.operations(self.layout.seq_len) / self.gpu.peak

    @property
    def failures(self) -> float:
        """Failures per second of one replica."""
        return self.estimate.hosts_per_replica / (DAY * self.assumed.days)

    @property
    def kept(self) -> float:
        """The share of work that is not lost to failures."""
        return 1 - self.lost(self.sync_steps)[1]

    def lost_steps(self, sync_steps: int) -> float:
        """Return the mean number of steps that a replica loses with a host."""
        if not self.heals_at_once:
            return sync_steps
        if not self.mirrored:
            return sync_steps / 2
        # A copy is out of date if the peers take an outer step during the recovery.
        usable = sync_steps if self.others_wait else max(0.0, sync_steps - self.assumed.recovery / self.step)
        return (usable * min(usable, self.copy_interval) + sync_steps**2 - usable**2) / (2 * sync_steps)

    def lost(self, sync_steps: int) -> tuple[float, float]:
        """Return the shares of work lost to synchronization and to failures, for a value of ``sync_steps``.

        A failure costs the failed replica its lost steps, its recovery time and the time of the state copy.
        """
        window, replicas = sync_steps * self.step + self.waiting, self.estimate.num_replicas
        lost = window * self.lost_steps(sync_steps) / sync_steps
        lost += self.assumed.recovery * (replicas if self.others_wait else 1)
        lost += self.copying * (1 if self.heals_at_once else replicas)
        return self.waiting / window, min(1.0, self.failures * lost)


def plan(config: MonarchTrainer.Config, *, gpu: str | None, hosts: int | None, assumed: Assumptions) -> Plan:
    """Estimate a job. Raises ConfigError if it is invalid or cannot be divided among ``hosts``."""
    monarch = config.monarch
    monarch.target_gpu = gpu or monarch.target_gpu
    if monarch.target_gpu is None:
        raise ConfigError("monarch.target_gpu must name the GPU to plan for, or --gpu, got none.")
    if hosts is not None:
        per_replica = monarch.hosts_per_replica
        require(hosts > 0, "--hosts", "be greater than 0", hosts)
        require(
            hosts % per_replica == 0, "--hosts", f"be a multiple of monarch.hosts_per_replica ({per_replica})", hosts
        )
        monarch.num_replicas, monarch.min_replicas = hosts // per_replica, None
    job = _build_plan(config, find_gpu(monarch.target_gpu), assumed)
    max_speed = max(job.gpu.peak, job.gpu.float8) / job.costs.operations(job.layout.seq_len)
    rule = f"be at most {max_speed:,.0f}, the compute limit of {monarch.target_gpu}"
    require((assumed.speed or 0) <= max_speed, "--speed", rule, assumed.speed)
    return job


def alternatives(config: MonarchTrainer.Config, job: Plan) -> list[Plan]:
    """Return ``job`` and the plans that fit in memory with the same hosts in fewer or more replicas."""
    current, plans = job.estimate.hosts_per_replica, []
    hosts = current * job.estimate.num_replicas
    for each in (2 * current, current, *(current // parts for parts in (2, 4) if current % parts == 0)):
        if each == current:
            plans.append(job)
        elif hosts % each == 0:
            other = copy.deepcopy(config)
            other.monarch.hosts_per_replica, other.monarch.num_replicas = each, hosts // each
            other.monarch.min_replicas = None
            with contextlib.suppress(ConfigError):
                plans.append(_build_plan(other, job.gpu, job.assumed))
    return [each for each in plans if each is job or each.estimate.shortage() is None]


def _build_plan(config: MonarchTrainer.Config, gpu: Gpu, assumed: Assumptions) -> Plan:

    estimate, monarch, section = measure(config), config.monarch, config.fault_tolerance
    model, replica_layout, replicas = titan.costs(estimate.model), layout(config, estimate), monarch.num_replicas
    sync_steps = 1 if section.semi_sync_method == "none" else section.sync_steps
    sent = FLOAT8_BYTES if config.float8_comm.between_replicas else 4

    def network(hardware: Gpu) -> float:
        return hardware.network if assumed.network is None else assumed.network * hardware.network / gpu.network

    def times(hardware: Gpu) -> tuple[dict[str, float], float]:
        """Return the seconds of a step by purpose, and the seconds of waiting per outer step."""
        parts = step(model, hardware, replica_layout)
        if assumed.speed is not None:
            parts = {"as measured": replica_layout.tokens / replica_layout.ranks / assumed.speed}
        if replicas == 1:
            return parts, 0.0
        waiting = exchange(model, replace(hardware, network=network(hardware)), replica_layout, replicas, sent)
        return parts, _exposed_seconds(waiting, section, sum(parts.values()))

    def seconds(hardware: Gpu) -> float:
        parts, waiting = times(hardware)
        return sum(parts.values()) + waiting / sync_steps

    parts, waiting = times(gpu)
    interval, step_seconds = monarch.recovery.copy_interval, sum(parts.values())
    delay = 0.0 if interval == 0 else max(0.0, estimate.copy_bytes / HOST_COPY_RATE - step_seconds)
    return Plan(
        estimate=estimate,
        costs=model,
        layout=replica_layout,
        gpu=gpu,
        times=parts,
        sync_steps=sync_steps,
        waiting=waiting,
        copying=estimate.worst.memory.copied / (NETWORK_EFFICIENCY * network(gpu)),
        heals_at_once=monarch.recovery.heal_within_window and sync_steps > 1,
        copy_interval=automatic_interval(delay, step_seconds) if interval is None else interval,
        copy_delay=0.0 if assumed.speed else delay,  # a measured speed includes it
        mirrored=0 < monarch.recovery.copies < monarch.hosts_per_replica,
        others_wait=replicas - 1 < monarch.replicas_needed(1),
        network=network(gpu),
        sensitivities=sensitivity(seconds, gpu),
        assumed=assumed,
    )


def _exposed_seconds(seconds: float, section: FaultTolerance, step_seconds: float) -> float:
    """Return the seconds of an exchange that do not overlap with training."""
    fragments = section.num_fragments
    return fragments * max(0.0, seconds / fragments - section.fragment_sync_delay * step_seconds)


def layout(config: MonarchTrainer.Config, estimate: Estimate) -> Layout:
    """Return the throughput model's description of a replica."""

    facts, degrees, float8 = titan.facts(config), estimate.degrees, config.float8_comm
    seq_len = min(facts.seq_len, facts.microbatch_tokens)
    return Layout(
        ranks=estimate.hosts_per_replica * estimate.procs_per_host,
        tensor=degrees["tp"],
        context=degrees["cp"],
        pipeline=degrees["pp"],
        stages=estimate.worst.stages,
        expert=degrees["ep"],
        sequences=facts.microbatch_tokens / seq_len,
        seq_len=seq_len,
        passes=max(1, facts.step_batch // (facts.microbatch * facts.dp_ranks)),
        recomputed=facts.recomputed,
        float8=facts.quantized,
        compiled=facts.compiled,
        async_tp=facts.async_tp,
        resharded=facts.reshards,
        dispatches_per_host=facts.dispatches_per_host,
        gathered_bytes=1 if float8.all_gather else facts.param_bytes,
        reduced_bytes=1 if float8.reduce_scatter else facts.reduce_bytes,
        dispatched_bytes=1.5 if float8.expert_dispatch else 2,  # tokens come back in bf16
    )


def render(job: Plan, alternatives: Sequence[Plan] = ()) -> RenderableType:
    """Render the speed, the breakdown of a step, the cost of synchronization and failures, and the sensitivities.

    Args:
        alternatives: plans with the same hosts in different numbers of replicas.
    """
    from rich.console import Group
    from rich.text import Text

    estimate, replicas = job.estimate, job.estimate.num_replicas
    total_speed = job.speed * replicas * job.layout.ranks
    parts = [
        *map(Text, estimate.layout.split("; ")),
        Text(f"{estimate.gpu}, {job.network * 8 / 1e9:,.0f} Gbit/s from each to other replicas"),
        *([Text(shortage, style="red")] if (shortage := estimate.shortage()) else []),
        Text(),
        Text(f"{job.speed:,.0f} tokens/s per GPU, {total_speed:,.0f} in total; MFU {job.mfu:.0%}", style="bold"),
    ]
    if job.assumed.speed is None:
        parts += [Text(), _step_table(job)]
    if job.copy_interval:
        steps = "step" if job.copy_interval == 1 else f"{job.copy_interval} steps"
        cost = "" if job.assumed.speed else f", for {job.copy_share:.1%} of the time"
        parts += [Text(), Text(f"{estimate.copies_line}; one every {steps}{cost}")]
    elif estimate.host_bytes:
        parts += [Text(), Text(estimate.copies_line)]
    if replicas > 1:
        parts += [Text(), *map(Text, _replica_lines(job))]
    if job.waiting and job.sync_steps > 1:
        parts += [Text(), _sync_steps_table(job)]
    if len(alternatives) > 1:
        parts += [Text(), _alternatives_table(alternatives, job)]
    if job.assumed.speed is None:
        parts += [Text(), _sensitivity_table(job)]
    return Group(*parts)


def _table(*heads: str) -> Table:
    """Return a table with a left-aligned first column and right-aligned other columns."""
    from rich.table import Table

    table = Table(box=None, pad_edge=False)
    for index, head in enumerate(heads):
        table.add_column(head, justify="right" if index else "left")
    return table


def _step_table(job: Plan) -> RenderableType:
    table = _table("a step", f"{job.step:.2f} s", "")
    for name, seconds in sorted(job.times.items(), key=lambda pair: -pair[1]):
        table.add_row(name, f"{seconds:.2f} s", f"{seconds / job.step:.0%}")
    return table


def _replica_lines(job: Plan) -> Iterator[str]:
    replicas, assumed = job.estimate.num_replicas, job.assumed
    days = 1 / (DAY * job.failures * replicas)
    averaged, window = f"models every {job.sync_steps} steps", f"{job.lost_steps(job.sync_steps):.0f} steps"
    if job.sync_steps == 1:
        averaged, window = "gradients at every step", "a step"
    yield (
        f"{replicas} replicas average their {averaged}, and wait {job.waiting:.2f} s for that: "
        f"{job.efficiency:.2%} of the speed of a single replica"
    )
    waiting = "" if job.heals_at_once else "all replicas "
    waits = f"all replicas {assumed.recovery:g} s" if job.others_wait else f"{assumed.recovery:g} s"
    yield (
        f"expected failures: one every {days:.1f} days ({assumed.days:g} days per host). Each costs the failed "
        f"replica {window} and {waits}, and {waiting}{job.copying:.1f} s for the state copy: "
        f"{1 - job.kept:.2%} of all work"
    )
    saved = job.failures * assumed.recovery * (replicas if job.others_wait else 1)
    yield f"a hot spare would need {1 / replicas:.0%} more GPUs, and save at most {saved:.2%} of the work"


def _sync_steps_table(job: Plan) -> RenderableType:
    """Tabulate the work lost with different values of ``sync_steps``."""
    losses = {steps: job.lost(steps) for steps in sorted({*SYNC_STEPS, job.sync_steps})}
    best, worst = min(losses, key=lambda steps: sum(losses[steps])), max(map(sum, losses.values()))
    table = _table("sync_steps", "lost to averages █", "to failures ░", "")
    table.columns[-1].justify = "left"
    for steps, (averages, failures) in losses.items():
        name = f"{steps}, lowest total" if steps == best else str(steps)
        bar = "█" * round(BAR_WIDTH * averages / worst) + "░" * round(BAR_WIDTH * failures / worst)
        table.add_row(name, f"{averages:.2%}", f"{failures:.2%}", bar)
    return table


def _alternatives_table(plans: Sequence[Plan], job: Plan) -> RenderableType:
    table = _table("replicas x hosts", "tokens/s per GPU, after failures", "memory of a GPU")
    for each in plans:
        estimate = each.estimate
        name = f"{estimate.num_replicas} x {estimate.hosts_per_replica}{', current' if each is job else ''}"
        size = f"{estimate.worst.memory.total / 2**30:,.0f} GiB"
        table.add_row(name, f"{each.speed * each.kept:,.0f}", size)
    return table


def _sensitivity_table(job: Plan) -> RenderableType:
    table = _table("10% more of", "adds to the speed", "")
    table.columns[-1].justify = "left"
    for name, gain in sorted(job.sensitivities.items(), key=lambda pair: -pair[1]):
        table.add_row(name, f"{10 * gain:.1f}%", "█" * round(BAR_WIDTH * gain))
    return table
