"""What fault tolerance adds to the steps of one rank: outer steps, copies, checkpoints and healing.

A synchronous sum is charged for the part that does not fit into the backward pass, a share of the hidden part, and its
checks. FSDP's traffic through the same network card is not counted against it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from monarch_titan.control.in_memory_checkpoint_rules import CopySchedule, automatic_interval
from monarch_titan.estimate.memory import FP32, OUTER_STATE, SAVED_GRADIENTS, SENT_AHEAD
from monarch_titan.estimate.rates import HardwareRates
from monarch_titan.estimate.throughput import COPY_EFFICIENCY, NETWORK_EFFICIENCY, OVERLAP_SLOWDOWN, GpuSpec
from monarch_titan.float8.collectives import layouts
from monarch_titan.float8.format import BlockFormat
from monarch_titan.quorum import sum_check
from monarch_titan.rank.process_groups import backend_of
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.estimate.job_fit import JobEstimate, RankGroup
    from monarch_titan.training.trainer import MonarchTrainer

OUTER_STEP_BYTES = 172
"""Bytes per parameter that an outer step and its checks read and write in the GPU's memory."""

GRADIENT_BYTES = 48
"""The same for a sum of gradients."""

FLOAT8_GRADIENT_BYTES = 15
"""Bytes that FP8 adds to that."""

FLOAT8_BYTES = 54
"""Bytes that FP8 and its error feedback add to an outer step."""

OUTER_STEP_KERNELS = 17
"""Launches of an outer step for each parameter tensor."""

SUM_KERNELS = 72
"""Launches of a sum of gradients after the backward pass, besides those for each bucket."""

BUCKET_KERNELS = 3
FLOAT8_BUCKET_KERNELS = 10

KERNEL_SECONDS = 25e-6
"""Assumed time in which Python launches a kernel. After a wait of the host, the GPU idles meanwhile."""

LAUNCH_SECONDS = 250e-6
"""Assumed time in which Python and TorchFT start one collective."""

COPY_SECONDS = 350e-6
"""Time per parameter tensor in which the host lists the state for a copy."""
CHECKPOINT_SECONDS = 3e-3
"""The same for a checkpoint."""

PINNING_RATE = 1e9
"""Assumed bytes per second at which a rank pins new host memory."""

OVERLAP = 0.9
"""The share of a step before its optimizer, during which a snapshot is written."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaTraffic:
    """One rank's traffic between replicas in a window."""

    backend: str
    collectives: int
    sent: float
    """Bytes sent. As many are received."""
    payload: float
    """Bytes in the inputs of the collectives."""
    traffic: float
    """Bytes read and written in the GPU's memory."""
    kernels: int = 0
    """Launches that follow a wait of the host, so that nothing hides them."""
    ahead: float = 0.0
    """The share of the values that can travel during the backward pass."""
    streamed: float = 0.0
    """Bytes of an outer state that pass between the host and the GPU."""
    streamed_beside: float = 0.0
    """Those of them that go out while others come in."""
    saved: float = 0.0
    """Bytes of gradients that go to the host while they are summed."""

    def streaming_seconds(self, rates: HardwareRates) -> float:
        """Return the time for which training waits for an outer state in host memory, even with a delay."""
        return (self.streamed - self.streamed_beside) / rates.pinned

    def transfer_seconds(self, rate: float, rates: HardwareRates) -> float:
        """Return the time of the collectives, if the rank sends ``rate`` bytes per second."""
        staged = 2 * self.payload / rates.pinned if self.backend == "gloo" else 0.0
        return max(self.sent / rate, self.collectives * LAUNCH_SECONDS) + staged

    def seconds(self, gpu: GpuSpec, rate: float, rates: HardwareRates, backward: float = 0.0) -> float:
        """Return the time of the kernels or their launches, and of the collectives that ``backward`` cannot hide."""
        transfer = max(self.transfer_seconds(rate, rates), self.saved / rates.pinned)
        hidden = (1 - OVERLAP_SLOWDOWN) * min(self.ahead * transfer, backward)
        work = max(self.traffic / (COPY_EFFICIENCY * gpu.bandwidth), self.kernels * KERNEL_SECONDS)
        return transfer - hidden + work


def exchange(
    config: MonarchTrainer.Config, parameters: int, buckets: Sequence[int] = (), tensors: int = 0
) -> ReplicaTraffic:
    """Count the exchanges of a job's rank with these figures of a ``RankGroup``, if its GPU has room."""
    section = config.fault_tolerance
    return count_exchange(
        backend_of(section, on_gpus=not installed.titan_options(config).offloads),
        parameters,
        replicas=config.monarch.num_replicas,
        float8=config.float8_comm.between_replicas,
        fragments=section.num_fragments if section.semi_sync_method == "diloco" else 1,
        buckets=buckets,
        tensors=tensors,
    )


def exchange_with_host_traffic(config: MonarchTrainer.Config, rank: RankGroup) -> ReplicaTraffic:
    """Count the exchanges of a rank, with what they move between its GPU and its host."""
    section = config.fault_tolerance
    memory = rank.memory
    fragments = section.num_fragments
    counted = exchange(config, rank.exchanged, rank.buckets, rank.tensors)
    streamed = 0
    beside = 0
    if OUTER_STATE in memory.streamed:
        # Each outer step reads all global parameters and residuals for its checks. Its own fragment's state goes in
        # and out, and the sum reads that residual twice.
        streamed = (
            fragments * (FP32 * rank.exchanged + memory.residual) + 2 * memory.host[OUTER_STATE] + memory.residual
        )
        beside = memory.host[OUTER_STATE] - memory.residual
        if config.monarch.callbacks and not section.applied_delay:  # the gradients make room, and come back
            streamed += 2 * fragments * memory.state["gradients"]
    ahead = counted.ahead if SENT_AHEAD in memory.training or installed.titan_options(config).pp > 1 else 0.0
    saved = memory.host.get(SAVED_GRADIENTS, 0)
    return replace(counted, ahead=0.0 if saved else ahead, streamed=streamed, streamed_beside=beside, saved=saved)


def count_exchange(
    backend: str,
    parameters: int,
    *,
    replicas: int,
    float8: bool,
    fragments: int = 1,
    buckets: Sequence[int] = (),
    tensors: int = 0,
) -> ReplicaTraffic:
    """Count the outer steps of a rank or, with ``buckets``, its sum of gradients.

    FP8 takes two collectives per chunk, and one per attempt for the values that stay exact.
    """
    sums = buckets or [-(-parameters // fragments)] * fragments
    if float8:
        chunks = [chunk for numel in sums for chunk in layouts(numel, replicas, BlockFormat(), on_gpu=True)]
        collectives = 2 * len(chunks) + fragments
        payload = sum(replicas * chunk.stride for chunk in chunks)
    else:
        collectives = len(sums)
        payload = FP32 * parameters
    payload += FP32 * sum(map(sum_check.size, sums))
    early = [numel for numel in buckets if numel][:-2]  # the first block and the embedding end with the pass
    if buckets:
        traffic = GRADIENT_BYTES + float8 * FLOAT8_GRADIENT_BYTES
        kernels = SUM_KERNELS + len(buckets) * (FLOAT8_BUCKET_KERNELS if float8 else BUCKET_KERNELS)
    else:
        traffic = OUTER_STEP_BYTES + float8 * FLOAT8_BYTES
        kernels = tensors * OUTER_STEP_KERNELS
    return ReplicaTraffic(
        backend=backend,
        collectives=collectives + fragments,  # each attempt is confirmed
        sent=2 * (replicas - 1) / replicas * payload,
        payload=payload,
        traffic=parameters * traffic,
        kernels=kernels,
        ahead=sum(early) / max(1, parameters),
    )


def tcp_rate(limit: float, gpu: GpuSpec, rates: HardwareRates, estimate: JobEstimate) -> float:
    """Return the bytes per second of a rank over TCP, for which all ranks of a host share one interface."""
    return min(limit, (rates.interface or NETWORK_EFFICIENCY * gpu.network) / estimate.procs_per_host)


@dataclass(frozen=True, kw_only=True, slots=True)
class TrainingPause:
    """A delay of training that returns every ``interval`` steps on average; never if that is 0."""

    interval: float = 0
    seconds: float = 0.0

    @property
    def per_step(self) -> float:
        return self.seconds / self.interval if self.interval else 0.0


def copies(config: MonarchTrainer.Config, estimate: JobEstimate, rates: HardwareRates, step: float) -> TrainingPause:
    """Return the cost of copies in host memory, if the hosts have room for them."""
    if not estimate.host.has_copies:
        return TrainingPause()
    interval = config.monarch.recovery.copy_interval
    rank = estimate.worst
    seconds = rank.tensors * COPY_SECONDS + max(0.0, rank.memory.changing / rates.pinned - OVERLAP * step)
    seconds += _checking_seconds(rank, rates, with_state=False)
    window = config.fault_tolerance.interval if config.fault_tolerance.enable else 0
    has_peers = config.monarch.data_shards > 1
    schedule = CopySchedule.of(interval, automatic_interval(seconds, step), window=window, has_peers=has_peers)
    return TrainingPause(interval=schedule.mean_interval, seconds=seconds)


def _checking_seconds(rank: RankGroup, rates: HardwareRates, *, with_state: bool) -> float:
    """Return the time for which the checks before a copy or a checkpoint read an outer state in host memory."""
    if OUTER_STATE not in rank.memory.streamed:
        return 0.0
    comparisons = 2 * FP32 * rank.exchanged  # the weights' distance from the global ones, and whether they are equal
    return (comparisons + (FP32 * rank.exchanged + rank.memory.host[OUTER_STATE] if with_state else 0)) / rates.pinned


def checkpoint_bytes(config: MonarchTrainer.Config, estimate: JobEstimate) -> float:
    """Return the bytes that a rank writes for one checkpoint: its own state, and its share of the common state."""
    own, common = _own_and_common_bytes(config, estimate)
    return own + common / estimate.num_replicas


def _own_and_common_bytes(config: MonarchTrainer.Config, estimate: JobEstimate) -> tuple[float, float]:
    memory = estimate.worst.memory
    own = 0 if config.monarch.save_inner_optimizer != "each" else memory.lasting("optimizer states") + memory.residual
    common = memory.snapshot - memory.residual - (memory.lasting("optimizer states") if own else 0)
    return own, common


def loading_bytes(config: MonarchTrainer.Config, estimate: JobEstimate) -> float:
    """Return the bytes that a rank verifies before it loads a checkpoint: its own state, and all the common state."""
    return sum(_own_and_common_bytes(config, estimate))


def loading_seconds(config: MonarchTrainer.Config, estimate: JobEstimate, rates: HardwareRates) -> float:
    """Return the time in which ranks verify a checkpoint. They then load it from the page cache.

    A disk is assumed to read as fast as it writes.
    """
    return loading_bytes(config, estimate) / min(rates.disk / estimate.procs_per_host, rates.hashing)


def transfer_seconds(config: MonarchTrainer.Config, estimate: JobEstimate, rates: HardwareRates) -> float:
    """Return the time in which all hosts together upload or download a checkpoint."""
    return estimate.procs_per_host * checkpoint_bytes(config, estimate) / min(rates.disk, rates.bucket)


def checkpoints(
    config: MonarchTrainer.Config, estimate: JobEstimate, rates: HardwareRates, step: float
) -> tuple[TrainingPause, float]:
    """Return the cost of checkpoints, and the seconds for which each is written."""
    options = installed.titan_options(config)
    rank = estimate.worst
    if not options.checkpoints or options.load_only:
        return TrainingPause(), 0.0
    interval = max(options.checkpoint_interval, config.fault_tolerance.interval if config.fault_tolerance.enable else 1)
    writing = estimate.procs_per_host * checkpoint_bytes(config, estimate) / rates.disk
    seconds = rank.tensors * CHECKPOINT_SECONDS + _checking_seconds(rank, rates, with_state=True)
    if estimate.host.saves_in_background:
        seconds += max(0.0, rank.memory.snapshot / rates.pinned - OVERLAP * step) + max(0.0, writing - interval * step)
    else:
        seconds += writing
    return TrainingPause(interval=interval, seconds=seconds), writing


def pinning_seconds(config: MonarchTrainer.Config, estimate: JobEstimate) -> float:
    """Return the time in which the ranks of a restarted replica pin the memory for their snapshots."""
    return (
        0.0
        if installed.titan_options(config).offloads
        else estimate.host.pinned / estimate.procs_per_host / PINNING_RATE
    )


def healing_seconds(estimate: JobEstimate, rate: float, rates: HardwareRates) -> float:
    """Return the time of a state from a peer's GPU to its host, over the network at ``rate``, and to the GPU."""
    memory = estimate.worst.memory
    return (memory.snapshot - memory.residual) * (1 / rate + 2 / rates.pinned)
