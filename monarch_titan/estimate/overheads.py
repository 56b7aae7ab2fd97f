"""What fault tolerance adds to the steps of one rank: outer steps, copies, checkpoints and healing.

The counts of bytes and collectives are those that ``tests/rehearsal`` finds when it runs the trainer at full size.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from monarch_titan.control.copies import CopySchedule, automatic_interval
from monarch_titan.estimate.memory import FP32
from monarch_titan.estimate.rates import Rates
from monarch_titan.estimate.throughput import COPY_EFFICIENCY, NETWORK_EFFICIENCY, Gpu
from monarch_titan.float8.collectives import layouts
from monarch_titan.float8.format import Format
from monarch_titan.titan import installed
from monarch_titan.training.sync.process_groups import backend_of

if TYPE_CHECKING:
    from monarch_titan.estimate.job import Estimate
    from monarch_titan.training.trainer import MonarchTrainer

OUTER_STEP_BYTES, FLOAT8_BYTES = 96, 27
"""Bytes per parameter that an outer step reads and writes in the GPU's memory, and that FP8 adds to them."""

LAUNCH_SECONDS = 250e-6
"""Assumed time in which Python and TorchFT start one collective."""

COPY_SECONDS, CHECKPOINT_SECONDS = 350e-6, 3e-3
"""Time per parameter tensor in which the host lists the state of a copy or of a checkpoint, as in the rehearsal."""

OVERLAP = 0.9
"""The share of a step before its optimizer, during which a snapshot is written."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Exchange:
    """One rank's traffic between replicas in a window."""

    backend: str
    collectives: int
    sent: float
    """Bytes sent. As many are received."""
    payload: float
    """Bytes in the inputs of the collectives."""
    traffic: float
    """Bytes read and written in the GPU's memory."""

    def transfer_seconds(self, rate: float, rates: Rates) -> float:
        """Return the time of the collectives, if the rank sends ``rate`` bytes per second."""
        staged = 2 * self.payload / rates.pinned if self.backend == "gloo" else 0.0
        return max(self.sent / rate, self.collectives * LAUNCH_SECONDS) + staged

    def seconds(self, gpu: Gpu, rate: float, rates: Rates) -> float:
        """Return the time of the collectives and of the outer optimizer."""
        return self.transfer_seconds(rate, rates) + self.traffic / (COPY_EFFICIENCY * gpu.bandwidth)


def exchange(config: MonarchTrainer.Config, parameters: int) -> Exchange:
    """Count the exchanges of a job's rank that has this many parameters."""
    section, float8 = config.fault_tolerance, config.float8_comm.between_replicas
    backend = backend_of(section, on_gpus=not installed.titan_options(config).offloads)
    fragments = section.num_fragments if section.semi_sync_method == "diloco" else 1
    return count_exchange(backend, parameters, replicas=config.monarch.num_replicas, float8=float8, fragments=fragments)


def count_exchange(backend: str, parameters: int, *, replicas: int, float8: bool, fragments: int = 1) -> Exchange:
    """Count the exchanges of a rank. FP8 takes two collectives per chunk, and one for the values that stay exact."""
    collectives, payload, traffic = 1, FP32 * parameters, OUTER_STEP_BYTES
    if float8:
        chunks = layouts(-(-parameters // fragments), replicas, Format(), on_gpu=True)
        collectives, payload = 1 + 2 * len(chunks), fragments * sum(replicas * chunk.stride for chunk in chunks)
        traffic += FLOAT8_BYTES
    collectives += backend == "nccl"  # its confirmation
    sent = 2 * (replicas - 1) / replicas * payload
    return Exchange(
        backend=backend, collectives=fragments * collectives, sent=sent, payload=payload, traffic=traffic * parameters
    )


def tcp_rate(limit: float, gpu: Gpu, rates: Rates, estimate: Estimate) -> float:
    """Return the bytes per second of a rank over TCP, for which all ranks of a host share one interface."""
    return min(limit, (rates.interface or NETWORK_EFFICIENCY * gpu.network) / estimate.procs_per_host)


@dataclass(frozen=True, kw_only=True, slots=True)
class Pause:
    """A delay of training that returns every ``interval`` steps on average; never if that is 0."""

    interval: float = 0
    seconds: float = 0.0

    @property
    def per_step(self) -> float:
        return self.seconds / self.interval if self.interval else 0.0


def copies(config: MonarchTrainer.Config, estimate: Estimate, rates: Rates, step: float) -> Pause:
    """Return the cost of copies in host memory, if the hosts have room for them."""
    if (interval := config.monarch.recovery.copy_interval) == 0:
        return Pause()
    rank = estimate.worst
    seconds = rank.tensors * COPY_SECONDS + max(0.0, rank.memory.changing / rates.pinned - OVERLAP * step)
    window = config.fault_tolerance.interval if config.fault_tolerance.enable else 0
    has_peers = config.monarch.data_shards > 1
    schedule = CopySchedule.of(interval, automatic_interval(seconds, step), window=window, has_peers=has_peers)
    return Pause(interval=schedule.mean_interval, seconds=seconds)


def checkpoint_bytes(config: MonarchTrainer.Config, estimate: Estimate) -> float:
    """Return the bytes that a rank writes for one checkpoint: its own state, and its share of the common state."""
    memory = estimate.worst.memory
    own = 0 if config.monarch.save_inner_optimizer != "each" else memory.lasting("optimizer states") + memory.residual
    common = memory.snapshot - memory.residual - (memory.lasting("optimizer states") if own else 0)
    return own + common / estimate.num_replicas


def checkpoints(config: MonarchTrainer.Config, estimate: Estimate, rates: Rates, step: float) -> tuple[Pause, float]:
    """Return the cost of checkpoints, and the seconds for which each is written in the background."""
    options, rank = installed.titan_options(config), estimate.worst
    if not options.checkpoints or options.load_only:
        return Pause(), 0.0
    interval = max(options.checkpoint_interval, config.fault_tolerance.interval if config.fault_tolerance.enable else 1)
    writing = estimate.procs_per_host * checkpoint_bytes(config, estimate) / rates.disk
    seconds = rank.tensors * CHECKPOINT_SECONDS + max(0.0, rank.memory.snapshot / rates.pinned - OVERLAP * step)
    return Pause(interval=interval, seconds=seconds + max(0.0, writing - interval * step)), writing


def healing_seconds(estimate: Estimate, rate: float, rates: Rates) -> float:
    """Return the time of a state from a peer's GPU to its host, over the network at ``rate``, and to the GPU."""
    memory = estimate.worst.memory
    return (memory.snapshot - memory.residual) * (1 / rate + 2 / rates.pinned)
