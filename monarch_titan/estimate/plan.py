"""What a job would do on GPUs that are not there: ``monarch-titan plan``.

What ``monarch-titan plan`` prints.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from monarch_titan import titan
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job import Estimate, measure
from monarch_titan.estimate.throughput import LINE, Gpu, Layout, exchange, known, sensitivity, step
from monarch_titan.options.given import require
from monarch_titan.titan.port import Costs

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table

    from monarch_titan.options.sections import FaultTolerance
    from monarch_titan.training.trainer import MonarchTrainer

DAY = 86_400
FLOAT8_BYTES = 33 / 32
"""Of an element that replicas exchange in FP8, with its share of a scale."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Assumed:
    """What no configuration says."""

    days: float = 150.0
    """Between two failures of one host."""
    recovery: float = 120.0
    """Seconds until a replica that failed trains again."""
    network: float | None = None
    """Bytes a second from one GPU to other replicas; by default as to other hosts."""
    speed: float | None = None
    """Tokens a second of a GPU in one replica alone, where that was measured."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Plan:
    """A job of any size."""

    estimate: Estimate
    costs: Costs
    layout: Layout
    gpu: Gpu
    times: dict[str, float]
    """Seconds of a step, by what they are for."""
    sync_steps: int
    waiting: float
    """Seconds that an outer step adds to the steps before it."""
    copying: float
    """Seconds in which a replica that is back copies a peer's state, while all others wait for it."""
    others_wait: bool
    """Whether too few replicas are left to go on without one that has failed."""
    network: float
    """Bytes a second from a GPU to other replicas."""
    grows: dict[str, float]
    """By how much of itself the speed grows with each rate of the hardware."""
    assumed: Assumed

    @property
    def step(self) -> float:
        return sum(self.times.values())

    @property
    def efficiency(self) -> float:
        """Of replicas that meet, to that of one alone."""
        return 1 - self.lost(self.sync_steps)[0]

    @property
    def speed(self) -> float:
        """Tokens a second of a GPU."""
        return self.layout.tokens / self.layout.ranks / self.step * self.efficiency

    @property
    def mfu(self) -> float:
        return self.speed * self.costs.operations(self.layout.seq_len) / self.gpu.peak

    @property
    def failures(self) -> float:
        """Of one replica, a second."""
        return self.estimate.hosts_per_replica / (DAY * self.assumed.days)

    @property
    def kept(self) -> float:
        """Share of the work that failures leave."""
        return 1 - self.lost(self.sync_steps)[1]

    def lost(self, sync_steps: int) -> tuple[float, float]:
        """Share of the work that is lost to averages, and to failures, with so many steps between two averages.

        A failure costs its replica a window and the time until it is back, and all of them that of the copy.
        """
        window, replicas = sync_steps * self.step + self.waiting, self.estimate.num_replicas
        lost = window + self.assumed.recovery * (replicas if self.others_wait else 1) + replicas * self.copying
        return self.waiting / window, min(1.0, self.failures * lost)


def plan(config: MonarchTrainer.Config, *, gpu: str | None, hosts: int | None, assumed: Assumed) -> Plan:
    """Work a job out. Raises ConfigError where it does not fit together, or not on so many hosts."""
    monarch = config.monarch
    monarch.target_gpu = gpu or monarch.target_gpu
    if monarch.target_gpu is None:
        raise ConfigError("monarch.target_gpu must name the GPU to plan for, or --gpu, got none.")
    if hosts is not None:
        each = monarch.hosts_per_replica
        require(hosts > 0, "--hosts", "be greater than 0", hosts)
        require(hosts % each == 0, "--hosts", f"be a multiple of monarch.hosts_per_replica ({each})", hosts)
        monarch.num_replicas, monarch.min_replicas = hosts // each, None
    found = _worked_out(config, known(monarch.target_gpu), assumed)
    most = max(found.gpu.peak, found.gpu.float8) / found.costs.operations(found.layout.seq_len)
    rule = f"be at most {most:,.0f}, which is all that {monarch.target_gpu} can compute"
    require((assumed.speed or 0) <= most, "--speed", rule, assumed.speed)
    return found


def divided(config: MonarchTrainer.Config, found: Plan) -> list[Plan]:
    """The same hosts in fewer and in more replicas than ``found``, which is one of these, as far as each would fit."""
    own, plans = found.estimate.hosts_per_replica, []
    hosts = own * found.estimate.num_replicas
    for each in (2 * own, own, *(own // parts for parts in (2, 4) if own % parts == 0)):
        if each == own:
            plans.append(found)
        elif hosts % each == 0:
            other = copy.deepcopy(config)
            other.monarch.hosts_per_replica, other.monarch.num_replicas = each, hosts // each
            other.monarch.min_replicas = None
            with contextlib.suppress(ConfigError):
                plans.append(_worked_out(other, found.gpu, found.assumed))
    return [each for each in plans if each is found or each.estimate.shortage() is None]


def _worked_out(config: MonarchTrainer.Config, gpu: Gpu, assumed: Assumed) -> Plan:

    estimate, monarch, ours = measure(config), config.monarch, config.fault_tolerance
    model, arranged, replicas = titan.costs(estimate.model), layout(config, estimate), monarch.num_replicas
    sync_steps = 1 if ours.semi_sync_method == "none" else ours.sync_steps
    sent = FLOAT8_BYTES if config.float8_comm.between_replicas else 4

    def network(kind: Gpu) -> float:
        return kind.network if assumed.network is None else assumed.network * kind.network / gpu.network

    def times(kind: Gpu) -> tuple[dict[str, float], float]:
        """Of a step by what it is for, and of the wait for other replicas."""
        parts = step(model, kind, arranged)
        if assumed.speed is not None:
            parts = {"as measured": arranged.tokens / arranged.ranks / assumed.speed}
        if replicas == 1:
            return parts, 0.0
        waiting = exchange(model, replace(kind, network=network(kind)), arranged, replicas, sent)
        return parts, _shown(waiting, ours, sum(parts.values()))

    def seconds(kind: Gpu) -> float:
        parts, waiting = times(kind)
        return sum(parts.values()) + waiting / sync_steps

    parts, waiting = times(gpu)
    return Plan(
        estimate=estimate,
        costs=model,
        layout=arranged,
        gpu=gpu,
        times=parts,
        sync_steps=sync_steps,
        waiting=waiting,
        copying=estimate.worst.memory.copied / (LINE * network(gpu)),
        others_wait=replicas - 1 < monarch.live_replicas_needed,
        network=network(gpu),
        grows=sensitivity(seconds, gpu),
        assumed=assumed,
    )


def _shown(seconds: float, ours: FaultTolerance, step_seconds: float) -> float:
    """What is seen of an exchange that goes on while the replica trains."""
    fragments = ours.num_fragments
    return fragments * max(0.0, seconds / fragments - ours.fragment_sync_delay * step_seconds)


def layout(config: MonarchTrainer.Config, estimate: Estimate) -> Layout:
    """How the configuration has a replica train."""

    facts, degrees, float8 = titan.facts(config), estimate.degrees, config.float8_comm
    return Layout(
        ranks=estimate.hosts_per_replica * estimate.procs_per_host,
        tensor=degrees["tp"],
        context=degrees["cp"],
        pipeline=degrees["pp"],
        stages=estimate.worst.stages,
        expert=degrees["ep"],
        sequences=facts.microbatch,
        seq_len=facts.seq_len,
        passes=max(1, facts.step_batch // (facts.microbatch * facts.dp_ranks)),
        recomputed=facts.recomputed,
        float8=facts.quantized,
        compiled=facts.compiled,
        hides_tensor=facts.async_tp,
        resharded=facts.reshards,
        once_a_host=facts.dispatches_per_host,
        gathered_bytes=1 if float8.all_gather else facts.param_bytes,
        reduced_bytes=1 if float8.reduce_scatter else facts.reduce_bytes,
        dispatched_bytes=1.5 if float8.expert_dispatch else 2,  # tokens come back in bf16
    )


SYNC_STEPS = (5, 20, 50, 100, 200, 500)
"""To compare. DiLoCo was published with 100 to 500."""
BAR = 24
"""Characters of the longest bar."""


def render(found: Plan, divided: Sequence[Plan] = ()) -> RenderableType:
    """The speed, where a step's time goes, what replicas and failures cost, and what it all depends on.

    Args:
        divided: the same hosts in other numbers of replicas.
    """
    from rich.console import Group
    from rich.text import Text

    estimate, replicas = found.estimate, found.estimate.num_replicas
    everything = found.speed * replicas * found.layout.ranks
    parts = [
        *map(Text, estimate.layout.split("; ")),
        Text(f"{estimate.gpu}, {found.network * 8 / 1e9:,.0f} Gbit/s from each to other replicas"),
        *([Text(shortage, style="red")] if (shortage := estimate.shortage()) else []),
        Text(),
        Text(f"{found.speed:,.0f} tokens/s a GPU, {everything:,.0f} in all; MFU {found.mfu:.0%}", style="bold"),
    ]
    if found.assumed.speed is None:
        parts += [Text(), _step(found)]
    if replicas > 1:
        parts += [Text(), *map(Text, _together(found))]
    if found.waiting and found.sync_steps > 1:
        parts += [Text(), _losses(found)]
    if len(divided) > 1:
        parts += [Text(), _divided(divided, found)]
    if found.assumed.speed is None:
        parts += [Text(), _sensitivity(found)]
    return Group(*parts)


def _table(*heads: str) -> Table:
    """A table whose first column is of words and the others of numbers."""
    from rich.table import Table

    table = Table(box=None, pad_edge=False)
    for index, head in enumerate(heads):
        table.add_column(head, justify="right" if index else "left")
    return table


def _step(found: Plan) -> RenderableType:
    table = _table("a step", f"{found.step:.2f} s", "")
    for name, seconds in sorted(found.times.items(), key=lambda pair: -pair[1]):
        table.add_row(name, f"{seconds:.2f} s", f"{seconds / found.step:.0%}")
    return table


def _together(found: Plan) -> Iterator[str]:
    replicas, assumed = found.estimate.num_replicas, found.assumed
    days = 1 / (DAY * found.failures * replicas)
    averaged, window = f"models every {found.sync_steps} steps", f"{found.sync_steps} steps"
    if found.sync_steps == 1:
        averaged, window = "gradients at every step", "a step"
    yield (
        f"{replicas} replicas average their {averaged}, and wait {found.waiting:.2f} s for that: "
        f"{found.efficiency:.2%} of the speed of one alone"
    )
    waits = f"all replicas {assumed.recovery:g} s" if found.others_wait else f"{assumed.recovery:g} s"
    yield (
        f"a failure every {days:.1f} days, with one in {assumed.days:g} days on each host. It costs its replica "
        f"{window} and {waits}, and all of them {found.copying:.1f} s to copy a state: {1 - found.kept:.2%} of all work"
    )
    saved = found.failures * assumed.recovery * (replicas if found.others_wait else 1)
    yield f"a hot spare would need {1 / replicas:.0%} more GPUs, and save at most {saved:.2%} of the work"


def _losses(found: Plan) -> RenderableType:
    """What other numbers of steps between two averages would cost."""
    losses = {steps: found.lost(steps) for steps in sorted({*SYNC_STEPS, found.sync_steps})}
    least, most = min(losses, key=lambda steps: sum(losses[steps])), max(map(sum, losses.values()))
    table = _table("sync_steps", "lost to averages █", "to failures ░", "")
    table.columns[-1].justify = "left"
    for steps, (averages, failures) in losses.items():
        name = f"{steps}, least in all" if steps == least else str(steps)
        bar = "█" * round(BAR * averages / most) + "░" * round(BAR * failures / most)
        table.add_row(name, f"{averages:.2%}", f"{failures:.2%}", bar)
    return table


def _divided(plans: Sequence[Plan], found: Plan) -> RenderableType:
    table = _table("replicas x hosts", "tokens/s a GPU, after failures", "memory of a GPU")
    for each in plans:
        estimate = each.estimate
        name = f"{estimate.num_replicas} x {estimate.hosts_per_replica}{', as here' if each is found else ''}"
        size = f"{estimate.worst.memory.total / 2**30:,.0f} GiB"
        table.add_row(name, f"{each.speed * each.kept:,.0f}", size)
    return table


def _sensitivity(found: Plan) -> RenderableType:
    table = _table("10% more of", "adds to the speed", "")
    table.columns[-1].justify = "left"
    for name, more in sorted(found.grows.items(), key=lambda pair: -pair[1]):
        table.add_row(name, f"{10 * more:.1f}%", "█" * round(BAR * more))
    return table
