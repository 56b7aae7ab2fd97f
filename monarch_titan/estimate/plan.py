"""``monarch-titan plan``: estimate a job's throughput and the cost of synchronization, failures and repairs."""

from __future__ import annotations

import contextlib
import functools
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from monarch_titan.errors import ConfigError
from monarch_titan.estimate import diloco_cost, overheads, repairs
from monarch_titan.estimate.data_reading import ReadingTime, SampledSource, seconds_for
from monarch_titan.estimate.job_fit import JobEstimate, measure
from monarch_titan.estimate.number_formats import format_error
from monarch_titan.estimate.overheads import ReplicaTraffic, TrainingPause
from monarch_titan.estimate.rates import HardwareRates
from monarch_titan.estimate.throughput import (
    NETWORK_EFFICIENCY,
    GpuSpec,
    ReplicaLayout,
    find_gpu,
    overlap_share,
    sensitivity,
    step,
)
from monarch_titan.options.given import at_least, require
from monarch_titan.runtime.timeouts import RESIZE_SECONDS
from monarch_titan.titan import installed
from monarch_titan.titan.contract import TokenCosts
from monarch_titan.titan.user_code.inspection import inspecting
from monarch_titan.titan.user_code.tree import deep_copy

if TYPE_CHECKING:
    from monarch_titan.options.sections import FaultTolerance
    from monarch_titan.training.trainer import MonarchTrainer

DAY = 86_400


@dataclass(frozen=True, kw_only=True, slots=True)
class PlanAssumptions:
    """Inputs of a plan that are not part of the configuration."""

    days: float = repairs.MTBF_DAYS
    """Mean time between failures of one host, in days."""
    repair_days: float = repairs.REPAIR_DAYS
    """Mean time of a host's repair."""
    recovery: float = 120.0
    """Seconds until a failed replica has started again, if it has hosts."""
    network: float | None = None
    """Bytes per second from one GPU to other replicas. Defaults to the GPU's bandwidth to other hosts."""
    speed: float | None = None
    """Measured tokens per second and GPU of a single replica, if known."""
    rates: HardwareRates = field(default_factory=HardwareRates)
    sources: list[SampledSource] = field(default_factory=list)
    """The local files of the training data, if they can be listed."""


@dataclass(frozen=True, kw_only=True, slots=True)
class JobPlan:
    """The estimated performance of a job."""

    estimate: JobEstimate
    wrong_format: str
    """The error for a number format that the GPU lacks, or ""."""
    costs: TokenCosts
    layout: ReplicaLayout
    gpu: GpuSpec
    times: dict[str, float]
    """Seconds per step, by purpose."""
    reading: ReadingTime = field(default_factory=ReadingTime)
    """Seconds for which a process reads its data of a step, beside that step. 0 if that is unknown."""
    sync_steps: int
    exchange: ReplicaTraffic
    waiting: float
    """Seconds that an outer step adds to the steps before it."""
    orthogonalizing: float = 0.0
    """The part of ``waiting`` in which the ranks orthogonalize their update."""
    copying: float
    """Seconds that a restarted replica needs to receive a peer's state, or a replica without peers to load its own."""
    pinning: float
    """Seconds in which a restarted replica or a spare pins its host memory."""
    heals_at_once: bool
    """Whether a replica heals within the window. Otherwise it waits for an outer step, and all replicas wait for it."""
    copies: TrainingPause
    """The copies in host memory."""
    checkpoints: TrainingPause
    checkpoint_bytes: float
    """The size of a checkpoint of all replicas."""
    writing: float
    """Seconds for which a checkpoint is written."""
    loading: float
    """Seconds in which the ranks verify and load a checkpoint."""
    loading_bytes: float
    """The bytes that all replicas read from the file system meanwhile."""
    transfer: float
    """Seconds in which the hosts upload a checkpoint to a bucket, or download it."""
    has_bucket: bool
    mirrored: bool
    """Whether the copies survive the loss of a host."""
    saved_interval: float
    """Steps between two states that a single replica can return to. Without any, those of the whole run."""
    steps: int
    min_replicas: int
    extra_hosts: int
    """Paid hosts beyond those of the replicas, including those of hot spares."""
    has_spares: bool
    makes_up: bool
    uses_diloco: bool
    network: float
    """Bytes per second from one GPU to other replicas."""
    sensitivities: dict[str, float]
    """Relative gain in speed per relative gain in each hardware rate."""
    assumed: PlanAssumptions
    sizes: dict[int, float] = field(default_factory=dict)
    """The hosts per replica with which the job could train during a repair -> their relative speed per GPU."""
    resizes: bool = False
    """Whether it takes them."""
    need_of_sizes: str = ""
    """What else it would need for that."""
    fewest_extra_hosts: int = 0
    """The extra hosts that the scheduler needs for other sizes."""

    @property
    def step(self) -> float:
        return sum(self.times.values())

    @property
    def efficiency(self) -> float:
        """The speed of a replica relative to a single one that keeps neither copies nor checkpoints."""
        return 1 - sum(self.shares.values())

    @property
    def shares(self) -> dict[str, float]:
        """The shares of the time for which training waits, by cause."""
        return {name: seconds / (self.step + sum(self._waits.values())) for name, seconds in self._waits.items()}

    @property
    def _waits(self) -> dict[str, float]:
        """Seconds per step for which training waits, by cause."""
        return {
            "outer steps": self.waiting / self.sync_steps,
            "copies": self.copies.per_step,
            "checkpoints": self.checkpoints.per_step,
            "reading": max(0.0, sum(self.reading) - self.step),
        }

    @property
    def speed(self) -> float:
        """Tokens per second and GPU."""
        return self.layout.tokens / self.layout.ranks / self.step * self.efficiency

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

    @property
    def worth(self) -> float:
        """The share of its tokens with which synchronous training reaches its loss, by published runs."""
        return diloco_cost.worth(self.estimate.active, self.estimate.num_replicas) if self.uses_diloco else 1.0

    @property
    def others_wait(self) -> bool:
        """Whether one failure leaves too few replicas to continue."""
        return self.estimate.num_replicas - 1 < self.min_replicas

    @property
    def absence(self) -> float:
        """Seconds from a failure until the replica asks for its state."""
        return self.assumed.recovery + self.pinning

    @property
    def hosts(self) -> int:
        """The hosts of all replicas."""
        return self.estimate.num_replicas * self.estimate.hosts_per_replica

    @property
    def days(self) -> float:
        """The length of the run without failures."""
        return self.steps * (self.step + sum(self._waits.values())) / DAY

    @property
    def days_with_failures(self) -> float:
        """The length of a run that makes up for the steps that failures and repairs cost."""
        return self.days / max(1e-9, self.kept * self.staffed(self.extra_hosts, self.days))

    def staffed(self, extra: int, days: float) -> float:
        """Return the share of the replicas' time that is not lost to repairs, with ``extra`` hosts for ``days``."""
        share = functools.partial(
            repairs.staffed_share,
            self.estimate.num_replicas,
            self.estimate.hosts_per_replica,
            extra,
            days,
            min_replicas=self.min_replicas,
            mtbf_days=self.assumed.days,
            repair_days=self.assumed.repair_days,
        )
        fixed = share()
        if not self.resizes:
            return fixed
        # A repair costs at most two changes, and the wait before them.
        change = self.absence + self.loading + self.writing
        changes = 2 * change * self.hosts * repairs.REPAIRED / (DAY * self.assumed.days)
        waiting = min(1.0, RESIZE_SECONDS / (DAY * min(days, self.assumed.repair_days)))
        return fixed + max(0.0, (share(speeds=self.sizes) - fixed) * (1 - waiting) - changes)

    def useful(self, extra: int, days: float) -> float:
        """Return the share of the paid GPU hours that reaches the model, with ``extra`` hosts for ``days``."""
        return self.efficiency * self.kept * self.staffed(extra, days) * self.hosts / (self.hosts + extra)

    def best_extra(self, days: float) -> int:
        """Return the number of extra hosts with the largest useful share in a run of ``days``."""
        best = repairs.best_extra(self.hosts, lambda extra: self.staffed(extra, days))
        return max(best, self.fewest_extra_hosts) if self.resizes else best

    def lost_steps(self, sync_steps: int) -> float:
        """Return the mean number of steps that a replica loses with a host."""
        if self.estimate.num_replicas == 1:
            return self.saved_interval / 2
        if not self.heals_at_once:
            return sync_steps
        if not self.mirrored:
            return sync_steps / 2
        # A copy is out of date if the peers take an outer step during the recovery.
        usable = sync_steps if self.others_wait else max(0.0, sync_steps - self.absence / self.step)
        return (usable * min(usable, self.copies.interval) + sync_steps**2 - usable**2) / (2 * sync_steps)

    def lost(self, sync_steps: int) -> tuple[float, float]:
        """Return the shares of work lost to synchronization and to failures, for a value of ``sync_steps``.

        A failure costs the failed replica its lost steps, its recovery time and the time of the state transfer.
        """
        window = sync_steps * self.step + self.waiting
        replicas = self.estimate.num_replicas
        lost = window * self.lost_steps(sync_steps) / sync_steps
        lost += self.absence * (replicas if self.others_wait else 1)
        lost += self.copying * (1 if self.heals_at_once else replicas)
        return self.waiting / window, min(1.0, self.failures * lost)


def plan(config: MonarchTrainer.Config, *, gpu: str | None, hosts: int | None, assumed: PlanAssumptions) -> JobPlan:
    """Estimate a job. Raises ConfigError if it is invalid or cannot be divided among ``hosts``."""
    monarch = config.monarch
    monarch.target_gpu = gpu or monarch.target_gpu
    if monarch.target_gpu is None:
        raise ConfigError.must("monarch.target_gpu", "name the GPU to plan for, or --gpu", "none")
    if (measured := assumed.rates.gpu) is not None and find_gpu(measured) is not find_gpu(monarch.target_gpu):
        rule = f"be a report of the planned GPU, {monarch.target_gpu}"
        raise ConfigError(f"--rates must {rule}, got one of the {measured}; to plan for that, add --gpu {measured}.")
    at_least(0, monarch, "monarch", "extra_hosts", "spares")
    if hosts is not None:
        per_replica = monarch.hosts_per_replica
        require(hosts > 0, "--hosts", "be greater than 0", hosts)
        require(
            hosts % per_replica == 0, "--hosts", f"be a multiple of monarch.hosts_per_replica ({per_replica})", hosts
        )
        monarch.num_replicas = hosts // per_replica
        monarch.min_replicas = None
    job = _build_plan(config, assumed.rates.applied_to(find_gpu(monarch.target_gpu)), assumed)
    max_speed = max(job.gpu.peak, job.gpu.float8) / job.costs.operations(job.layout.seq_len)
    rule = f"be at most {max_speed:,.0f}, the compute limit of {monarch.target_gpu}"
    require((assumed.speed or 0) <= max_speed, "--speed", rule, assumed.speed)
    return job


def alternatives(config: MonarchTrainer.Config, job: JobPlan) -> list[JobPlan]:
    """Return ``job`` and the plans that fit in memory with the same hosts in fewer or more replicas."""
    current = job.estimate.hosts_per_replica
    plans = []
    hosts = current * job.estimate.num_replicas
    for each in (2 * current, current, *(current // divisor for divisor in (2, 4) if current % divisor == 0)):
        if each == current:
            plans.append(job)
        elif hosts % each == 0:
            other = deep_copy(config)
            other.monarch.hosts_per_replica = each
            other.monarch.num_replicas = hosts // each
            other.monarch.min_replicas = None
            with contextlib.suppress(ConfigError):
                plans.append(_build_plan(other, job.gpu, job.assumed))
    return [each for each in plans if each is job or each.estimate.shortage() is None]


def other_method(config: MonarchTrainer.Config, job: JobPlan) -> JobPlan | None:
    """Return the plan of the same job with synchronous replicas in place of DiLoCo, or the reverse, if there is one."""
    if job.estimate.num_replicas == 1 or config.fault_tolerance.semi_sync_method == "local_sgd":
        return None
    other = deep_copy(config)
    section = other.fault_tolerance
    section.semi_sync_method = "none" if job.uses_diloco else "diloco"
    section.num_fragments = 1
    section.fragment_sync_delay = 0
    section.outer_optimizer.orthogonalize = False
    try:
        return _build_plan(other, job.gpu, job.assumed)
    except ConfigError:
        return None


def _build_plan(config: MonarchTrainer.Config, gpu: GpuSpec, assumed: PlanAssumptions) -> JobPlan:
    from monarch_titan.titan.model import model_size

    estimate = measure(config)
    monarch = config.monarch
    section = config.fault_tolerance
    rates = assumed.rates
    with inspecting("the speed of this model cannot be estimated"):
        model = model_size.costs(estimate.model)
        replica_layout = layout(config, estimate)
    replicas = monarch.num_replicas
    sync_steps = 1 if section.semi_sync_method == "none" else section.sync_steps
    exchange = overheads.exchange_with_host_traffic(config, estimate.worst)

    def network(hardware: GpuSpec) -> float:
        return hardware.network if assumed.network is None else assumed.network * hardware.network / gpu.network

    def rate(hardware: GpuSpec, tcp_limit: float | None = None) -> float:
        """Return the bytes per second from a rank to another replica."""
        wire = NETWORK_EFFICIENCY * network(hardware)
        return wire if tcp_limit is None else min(wire, overheads.tcp_rate(tcp_limit, hardware, rates, estimate))

    def orthogonalizing(hardware: GpuSpec) -> float:
        return max(group.orthogonalizing.seconds(hardware, group.ranks) for group in estimate.groups)

    def times(hardware: GpuSpec) -> tuple[dict[str, float], float]:
        """Return the seconds of a step by purpose, and the seconds of waiting per outer step."""
        step_times = step(model, hardware, replica_layout)
        overlap = 0.0 if installed.titan_options(config).offloads else overlap_share(step_times, replica_layout)
        if assumed.speed is not None:
            step_times = {"as measured": replica_layout.tokens / replica_layout.ranks / assumed.speed}
        within_replica = exchange.streaming_seconds(rates) + orthogonalizing(hardware)
        if replicas == 1:
            return step_times, within_replica
        sending = rate(hardware, rates.gloo if exchange.backend == "gloo" else None)
        waiting = exchange.seconds(hardware, sending, rates, backward=overlap * sum(step_times.values()))
        return step_times, within_replica + _exposed_seconds(waiting, section, sum(step_times.values()))

    def seconds(hardware: GpuSpec) -> float:
        step_times, waiting = times(hardware)
        return sum(step_times.values()) + waiting / sync_steps

    step_times, waiting = times(gpu)
    copies = overheads.copies(config, estimate, rates, sum(step_times.values()))
    checkpoints, writing = overheads.checkpoints(config, estimate, rates, sum(step_times.values()))
    mirrored = bool(copies.interval) and 0 < monarch.recovery.copies < monarch.hosts_per_replica
    healing = overheads.healing_seconds(estimate, rate(gpu, rates.healing), rates)
    loading = overheads.loading_seconds(config, estimate, rates) if checkpoints.interval else 0.0
    steps = installed.titan_options(config).steps
    return JobPlan(
        estimate=estimate,
        wrong_format=str(format_error(config) or ""),
        costs=model,
        layout=replica_layout,
        gpu=gpu,
        times=step_times,
        reading=_reading_seconds(config, replica_layout, assumed),
        sync_steps=sync_steps,
        exchange=exchange,
        waiting=waiting,
        orthogonalizing=orthogonalizing(gpu),
        copying=healing if replicas > 1 or mirrored else loading,
        pinning=overheads.pinning_seconds(config, estimate),
        heals_at_once=monarch.recovery.heal_within_window and sync_steps > 1,
        copies=TrainingPause(interval=copies.interval) if assumed.speed else copies,  # a measured speed includes them
        checkpoints=checkpoints,
        checkpoint_bytes=overheads.checkpoint_bytes(config, estimate) * replica_layout.ranks * replicas,
        writing=writing,
        loading=loading,
        loading_bytes=overheads.loading_bytes(config, estimate) * replica_layout.ranks * replicas,
        transfer=overheads.transfer_seconds(config, estimate, rates),
        has_bucket=bool(installed.titan_options(config).bucket),
        mirrored=mirrored,
        saved_interval=min(steps, copies.interval if mirrored else checkpoints.interval or steps),
        steps=steps,
        min_replicas=monarch.replicas_needed(1),
        extra_hosts=monarch.extra_hosts + monarch.spares * monarch.hosts_per_replica,
        has_spares=monarch.spares > 0,
        makes_up=monarch.missed_steps == "make_up",
        uses_diloco=replicas > 1 and section.semi_sync_method == "diloco",
        network=network(gpu),
        sensitivities=sensitivity(seconds, gpu),
        assumed=assumed,
    )


def _reading_seconds(
    config: MonarchTrainer.Config, replica_layout: ReplicaLayout, assumed: PlanAssumptions
) -> ReadingTime:
    if assumed.speed:  # a measured speed includes any wait for the data
        return ReadingTime()
    options = installed.titan_options(config)
    readers = options.dp_ranks * (getattr(options.data.loader, "num_workers", 0) or 1)
    all_readers = readers * config.monarch.data_shards
    return seconds_for(replica_layout.tokens / readers, assumed.sources, all_readers)


def _exposed_seconds(seconds: float, section: FaultTolerance, step_seconds: float) -> float:
    """Return the seconds of an exchange that do not overlap with training."""
    fragments = section.num_fragments
    return fragments * max(0.0, seconds / fragments - section.applied_delay * step_seconds)


def layout(config: MonarchTrainer.Config, estimate: JobEstimate) -> ReplicaLayout:
    """Return the throughput model's description of a replica."""

    options = installed.titan_options(config)
    degrees = estimate.degrees
    float8 = config.float8_comm
    seq_len = min(options.seq_len, options.microbatch_tokens)
    return ReplicaLayout(
        ranks=estimate.hosts_per_replica * estimate.procs_per_host,
        tensor=degrees["tp"],
        context=degrees["cp"],
        pipeline=degrees["pp"],
        stages=estimate.worst.stages,
        expert=degrees["ep"],
        sequences=options.microbatch_tokens / seq_len,
        seq_len=seq_len,
        passes=max(1, options.step_batch // (options.microbatch * options.dp_ranks)),
        recomputed=options.recomputed,
        float8=options.quantized,
        compiled=options.compiled,
        async_tp=options.async_tp,
        resharded=options.reshards,
        dispatches_per_host=options.dispatches_per_host,
        gathered_bytes=options.param_bytes,
        reduced_bytes=options.reduce_bytes,
        gathers_float8=float8.all_gather,
        reduces_float8=float8.reduce_scatter,
        dispatched_bytes=1.75 if float8.expert_dispatch else 2,  # results and both gradients are sent in bf16
        muon=config.torchtitan.optimizer == "muon",
        padding=estimate.worst.padding,
    )
