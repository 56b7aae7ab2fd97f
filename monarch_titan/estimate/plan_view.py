"""The output of ``monarch-titan plan``."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rich.filesize import decimal

from monarch_titan.estimate import diloco_cost, repairs
from monarch_titan.estimate.job_fit import host_lines, parameter_count
from monarch_titan.estimate.plan import DAY, JobPlan
from monarch_titan.estimate.throughput import ROCM
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table

SYNC_STEPS = (5, 20, 50, 100, 200, 500)
"""The values of ``sync_steps`` to compare. DiLoCo was published with 100 to 500."""

RUN_DAYS = (30, 90)
"""The lengths of a run to compare with its own."""

MANY_REPLICAS = f"More than {diloco_cost.CHEAP_REPLICAS} replicas can cost more than all failures. Compare with fewer"

ONLY_TIME = "This is time alone. Long windows also raise the loss (docs/reference/sync_steps.md)"

ROUGH = "A rough figure: published speeds with experts on AMD differ widely (docs/reference/planning.md)"

BAR_WIDTH = 24
"""Characters of the longest bar."""


def render(job: JobPlan, alternatives: Sequence[JobPlan] = (), other_method: JobPlan | None = None) -> RenderableType:
    """Render the speed, the breakdown of a step, the cost of synchronization and failures, and the sensitivities.

    Args:
        alternatives: plans with the same hosts in different numbers of replicas.
        other_method: the plan with synchronous replicas in place of DiLoCo, or the reverse.
    """
    from rich.console import Group
    from rich.text import Text

    estimate = job.estimate
    replicas = job.estimate.num_replicas
    total_speed = job.speed * replicas * job.layout.ranks
    sections = [
        *map(Text, estimate.layout.split("; ")),
        Text(f"{estimate.gpu}, {job.network * 8 / 1e9:,.0f} Gbit/s from each to other replicas"),
        Text(_rates_line(job)),
        *(Text(each, style="red") for each in (job.wrong_format, estimate.shortage()) if each),
        Text(),
        Text(f"{job.speed:,.0f} tokens/s per GPU, {total_speed:,.0f} in total; MFU {job.mfu:.0%}", style="bold"),
        *map(Text, installed.mfu_notes()),
    ]
    if job.assumed.speed is None:
        if job.costs.experts and job.gpu.kernels is ROCM:
            sections.append(Text(ROUGH))
        sections += [Text(), _step_table(job)]
    sections += [Text(), *map(Text, _overhead_lines(job)), Text(), *host_lines(estimate)]
    if job.checkpoints.interval:
        sections += [Text(), *map(Text, _storage_lines(job))]
    sections += [Text(), *map(Text, _failure_lines(job))]
    sections += [Text(), *map(Text, _repair_lines(job)), Text(), _extra_hosts_table(job)]
    methods = [job] if other_method is None else [job, other_method]
    if diloco := next((each for each in methods if each.uses_diloco), None):
        sections += [Text(), *map(Text, _diloco_lines(diloco))]
    if job.uses_diloco and replicas > diloco_cost.CHEAP_REPLICAS:
        sections.append(Text(MANY_REPLICAS, style="yellow"))
    if other_method is not None:
        sections += [Text(), _methods_table(methods, job), Text(_method_advice(methods), style="bold")]
    if job.waiting and job.sync_steps > 1:
        sections += [Text(), _sync_steps_table(job), Text(ONLY_TIME)]
    if len(alternatives) > 1:
        sections += [Text(), _alternatives_table(alternatives, job)]
    if job.assumed.speed is None:
        sections += [Text(), _sensitivity_table(job)]
    return Group(*sections)


def _table(*heads: str) -> Table:
    """Return a table with a left-aligned first column and right-aligned other columns."""
    from rich.table import Table

    table = Table(box=None, pad_edge=False)
    for index, head in enumerate(heads):
        table.add_column(head, justify="right" if index else "left")
    return table


def _step_table(job: JobPlan) -> RenderableType:
    table = _table("a step", f"{job.step:.2f} s", "")
    for name, seconds in sorted(job.times.items(), key=lambda pair: -pair[1]):
        table.add_row(name, f"{seconds:.2f} s", f"{seconds / job.step:.0%}")
    return table


def _rates_line(job: JobPlan) -> str:
    """Name the rates outside the GPUs that this plan depends on."""
    rates = job.assumed.rates
    gloo = job.exchange.backend == "gloo" and job.estimate.num_replicas > 1
    used = {"pinned": "from a GPU to its host", "disk": "from a host to the disk"} | (
        {"gloo": "from a rank over gloo"} if gloo else {}
    )
    texts = (f"{getattr(rates, name) / 1e9:.3g} GB/s {text}" for name, text in used.items())
    return ", ".join(texts) + (
        f"; measured: {', '.join(sorted(rates.measured))}" if rates.measured else "; all assumed"
    )


def _overhead_lines(job: JobPlan) -> Iterator[str]:
    shares = job.shares
    replicas = job.estimate.num_replicas
    yield f"{job.efficiency:.2%} of the speed of a single replica that saves nothing:"
    if replicas > 1:
        averaged = "gradients at every step" if job.sync_steps == 1 else f"models every {job.sync_steps} steps"
        sent = f"{decimal(int(job.exchange.sent))} per GPU over {job.exchange.backend}"
        yield (
            f"- {replicas} replicas average their {averaged}, and wait {job.waiting:.2f} s for that ({sent}): "
            f"{shares['outer steps']:.2%} of the time"
        )
    of_wait = " of that wait" if replicas > 1 else ""
    if job.orthogonalizing:
        share = job.orthogonalizing / job.waiting * shares["outer steps"]
        yield f"- the GPUs orthogonalize each update in {job.orthogonalizing:.2f} s{of_wait}: {share:.2%} of the time"
    if streamed := job.exchange.streamed:
        seconds = f"{job.exchange.streaming_seconds(job.assumed.rates):.2f} s{of_wait}"
        yield f"- the outer state is in host memory: each GPU moves {decimal(int(streamed))} per window, in {seconds}"
    if job.exchange.saved:
        saved = decimal(int(job.exchange.saved))
        yield f"- the GPUs are full, so {saved} of gradients go to the host during the all-reduce"
    if interval := job.copies.interval:
        cost = "" if job.assumed.speed else f": {shares['copies']:.2%} of the time"
        steps = "step" if interval == 1 else f"{round(interval, 1):g} steps"
        yield f"- an in-memory checkpoint every {steps}{cost}"
    if interval := job.checkpoints.interval:
        yield (
            f"- a checkpoint of {decimal(int(job.checkpoint_bytes))} every {interval} steps "
            f"takes {job.writing:,.0f} s, and training waits {job.checkpoints.seconds:.1f} s for it: "
            f"{shares['checkpoints']:.2%} of the time"
        )
    reading = sum(job.reading)
    if shares["reading"]:
        has_few_files = job.reading.scanning > job.reading.tokenizing
        remedy = "split the data into a file for every 8 ranks" if has_few_files else "raise dataloader.num_workers"
        yield f"- reading a step's data takes {reading:.2f} s: {shares['reading']:.2%} of the time; {remedy}"
    elif reading:
        yield f"- reading the next step's data takes {reading:.2g} s of a core, during the step"


def _storage_lines(job: JobPlan) -> Iterator[str]:
    yield f"a start from a checkpoint waits {job.loading:,.0f} s while the ranks verify and load it"
    if job.loading:
        yield (
            f"all hosts then read {decimal(int(job.loading_bytes))}, "
            f"at {job.loading_bytes / job.loading / 1e9:,.0f} GB/s together; "
            f"twice that if a host's page cache cannot hold its {decimal(int(job.loading_bytes / job.hosts))}"
        )
    hosts = job.hosts
    rate = job.checkpoint_bytes / hosts / job.transfer
    yield (
        f"with a bucket, an upload takes {job.transfer:,.0f} s in the background ({rate / 1e9:.2g} GB/s per host), "
        "and a new cluster waits as long for the download"
    )
    if not job.has_bucket:
        return
    if hosts > 1:
        yield f"if the hosts cannot reach the bucket, the controller needs {hosts * job.transfer:,.0f} s for either"
    if job.transfer > (between := job.checkpoints.interval * job.step):
        yield f"a checkpoint is saved every {between:,.0f} s, so the bucket does not get all of them"


def _failure_lines(job: JobPlan) -> Iterator[str]:
    replicas = job.estimate.num_replicas
    assumed = job.assumed
    days = 1 / (DAY * job.failures * replicas)
    expected = f"expected failures: one every {days:.1f} days ({assumed.days:g} days per host). Each costs"
    share = f"{1 - job.kept:.2%} of all work"
    pinning = f" ({job.pinning:,.0f} s to pin host memory)" if round(job.pinning) else ""
    if replicas == 1:
        on_disk = "the last checkpoint" if job.checkpoints.interval else "the start"
        saved = "the last in-memory checkpoint" if job.mirrored else on_disk
        restart = f"{job.absence + job.copying:,.0f} s for the restart{pinning}"
        yield f"{expected} {job.lost_steps(job.sync_steps):,.0f} steps since {saved}, and {restart}: {share}"
        return
    window = "a step" if job.sync_steps == 1 else f"{job.lost_steps(job.sync_steps):.0f} steps"
    waiting = "" if job.heals_at_once else "all replicas "
    waits = f"{'all replicas ' if job.others_wait else ''}{job.absence:,.0f} s{pinning}"
    copying = f"{waiting}{job.copying:.1f} s for the state transfer"
    yield f"{expected} the failed replica {window} and {waits}, and {copying}: {share}"


def _repair_lines(job: JobPlan) -> Iterator[str]:
    extra = job.extra_hosts
    pool = job.hosts + extra
    yield (
        f"{job.useful(extra, job.days):.1%} of the paid GPU hours are useful, "
        f"on a reserved pool of {job.hosts:,} + {extra:,} hosts for {_length(job.days)} ({job.steps:,} steps):"
    )
    yield (
        f"- {repairs.REPAIRED:.0%} of the failures need a repair, of {_length(job.assumed.repair_days)} on average: "
        f"replicas wait for hosts {1 - job.staffed(extra, job.days):z.1%} of the time"
    )
    if extra:
        yield f"- extra hosts{' and hot spares' if job.has_spares else ''} are {extra / pool:.1%} of the pool"
    if job.makes_up:
        yield f"- with the steps that are made up for, the run takes {_length(job.days_with_failures)}"
    spares = " and monarch.spares = 0" if job.has_spares else ""
    yield f"recommended for this run: monarch.extra_hosts = {job.best_extra(job.days)}{spares}"
    if len(job.sizes) > 1 and not job.resizes:
        need = f", and {job.need_of_sizes}" if job.need_of_sizes else ""
        yield f"smaller replicas during a repair need monarch.min_hosts_per_replica = {min(job.sizes)}{need}"


def _length(days: float) -> str:
    if days >= 1:
        return f"{days:,.1f} days"
    hours = 24 * days
    return f"{hours:.1f} hours" if hours >= 1 else f"{days * DAY:,.0f} s"


def _extra_hosts_table(job: JobPlan) -> RenderableType:
    headings = ["length", f"useful with {job.extra_hosts} extra", "best extra_hosts", "useful with those"]
    other = None if job.resizes or len(job.sizes) < 2 else dataclasses.replace(job, resizes=True)
    table = _table(*headings, *(["with smaller replicas"] if other else []))
    lengths = {"this run": job.days} | {f"{days} days": days for days in RUN_DAYS}
    for name, days in lengths.items():
        best = job.best_extra(days)
        cells = [f"{job.useful(job.extra_hosts, days):.1%}", str(best), f"{job.useful(best, days):.1%}"]
        if other is not None:
            best = other.best_extra(days)
            cells.append(f"{other.useful(best, days):.1%}, {best} extra")
        table.add_row(name, *cells)
    return table


def _diloco_lines(job: JobPlan) -> Iterator[str]:
    active = job.estimate.active
    replicas = job.estimate.num_replicas
    run = diloco_cost.nearest(active, replicas)
    fit = diloco_cost.fit(active, replicas)
    yield "DiLoCo also changes the loss. Its token efficiency against synchronous training is (arXiv 2503.09799):"
    nearest = f"{run.replicas} replicas, {parameter_count(run.parameters)} parameters"
    yield f"- {run.worth:.0%} in the nearest measurement: {nearest}"
    yield (
        f"- {fit.low:.0%} to {fit.high:.0%}, around {fit.worth:.0%}, by the paper's fit for {replicas} replicas and "
        f"{parameter_count(active)} active parameters"
    )
    if replicas > run.replicas >= diloco_cost.MOST_REPLICAS:
        yield f"- {job.worth:.0%} for this plan: that measurement, falling with the replicas as the fit does"
    if replicas >= diloco_cost.CHEAP_REPLICAS:
        other = diloco_cost.in_muloco(replicas)
        size = f"{other.replicas} replicas, {parameter_count(other.parameters)} parameters"
        yield f"- {other.worth:.0%} in a second study, MuLoCo (arXiv 2505.23725): {size}"
    if job.orthogonalizing:
        yield "- the published runs are without orthogonalize, which lowers this cost in small models"
    if fit.extrapolated:
        yield "- this job is outside the published runs, so the fit may be further off (docs/reference/planning.md)"


def _methods_table(methods: Sequence[JobPlan], job: JobPlan) -> RenderableType:
    table = _table("method", "tokens/s per GPU", "token efficiency", "after loss and failures", "memory")
    table.columns[0].no_wrap = True  # in 80 columns, the headings wrap instead
    for each in sorted(methods, key=lambda each: each.sync_steps, reverse=True):
        name = ("DiLoCo" if each.uses_diloco else "synchronous") + (", current" if each is job else "")
        memory = "too much" if each.estimate.shortage() else f"{each.estimate.worst.memory.total / 2**30:,.0f} GiB"
        table.add_row(name, f"{each.speed:,.0f}", f"{each.worth:.0%}", f"{_progress(each):,.0f}", memory)
    return table


def _progress(job: JobPlan) -> float:
    """Return the tokens per second and GPU with which synchronous training without failures would be as fast."""
    return job.speed * job.kept * job.worth


def _method_advice(methods: Sequence[JobPlan]) -> str:
    best = max(methods, key=lambda each: (each.estimate.shortage() is None, _progress(each)))
    advice = f'recommended: fault_tolerance.semi_sync_method = "{"diloco" if best.uses_diloco else "none"}"'
    if not best.uses_diloco and any(each.orthogonalizing for each in methods):
        return f"{advice} without orthogonalize, unless that closes the gap in loss on your model"
    return advice


def _sync_steps_table(job: JobPlan) -> RenderableType:
    """Tabulate the work lost with different values of ``sync_steps``."""
    losses = {steps: job.lost(steps) for steps in sorted({*SYNC_STEPS, job.sync_steps})}
    best = min(losses, key=lambda steps: sum(losses[steps]))
    worst = max(map(sum, losses.values()))
    table = _table("sync_steps", "lost to averages █", "to failures ░", "")
    table.columns[-1].justify = "left"
    for steps, (averages, failures) in losses.items():
        name = f"{steps}, fastest" if steps == best else str(steps)
        bar = "█" * round(BAR_WIDTH * averages / worst) + "░" * round(BAR_WIDTH * failures / worst)
        table.add_row(name, f"{averages:.2%}", f"{failures:.2%}", bar)
    return table


def _alternatives_table(plans: Sequence[JobPlan], job: JobPlan) -> RenderableType:
    table = _table("replicas x hosts", "tokens/s per GPU, after failures and repairs", "memory of a GPU")
    for each in plans:
        estimate = each.estimate
        name = f"{estimate.num_replicas} x {estimate.hosts_per_replica}{', current' if each is job else ''}"
        size = f"{estimate.worst.memory.total / 2**30:,.0f} GiB"
        speed = each.speed * each.kept * each.staffed(job.extra_hosts, job.days)
        table.add_row(name, f"{speed:,.0f}", size)
    return table


def _sensitivity_table(job: JobPlan) -> RenderableType:
    table = _table("10% more of", "adds to the speed", "")
    table.columns[-1].justify = "left"
    for name, gain in sorted(job.sensitivities.items(), key=lambda pair: -pair[1]):
        table.add_row(name, f"{10 * gain:.1f}%", "█" * round(BAR_WIDTH * gain))
    return table
