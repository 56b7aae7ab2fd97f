"""Check in one process, without GPUs, that a job of any size can be built and fits in memory.

    estimate = measure(config)
    print(estimate.layout)
    if (error := estimate.shortage()) is not None: ...

``installed.meta_model`` builds the meshes, pipeline stages and shards with TorchTitan's code. ``memory.py`` counts the
bytes.
"""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.host import HostMemory, count_host, gib, usual_free_bytes
from monarch_titan.estimate.number_formats import format_error
from monarch_titan.estimate.throughput import capacity
from monarch_titan.runtime.plurals import plural
from monarch_titan.titan import installed
from monarch_titan.titan.user_code.inspection import InspectionFailed, has_own_setup, inspecting

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.text import Text

    from monarch_titan.estimate.memory import RankMemory
    from monarch_titan.estimate.orthogonalizing import OrthogonalizingWork
    from monarch_titan.titan.model.model_parts import BaseMetaModel, RankModel
    from monarch_titan.training.trainer import MonarchTrainer

GIB = 2**30


@dataclass(frozen=True, kw_only=True, slots=True)
class RankGroup:
    """The ranks of a replica that hold the same pipeline stages, represented by the one with the largest shards."""

    rank: int
    coordinates: dict[str, int]
    ranks: int
    """The number of ranks in the group."""
    parameters: int
    """The number of parameter elements on ``rank``."""
    padding: tuple[float, float]
    """See ``ReplicaLayout``."""
    exchanged: int
    """The number of these that replicas exchange."""
    buckets: list[int]
    """The elements of each bucket of gradients, in the order of their sums. Empty if replicas take outer steps."""
    tensors: int
    """The number of its parameter tensors."""
    stages: int
    """The number of pipeline stages on each rank."""
    memory: RankMemory
    orthogonalizing: OrthogonalizingWork


@dataclass(frozen=True, kw_only=True, slots=True)
class JobEstimate:
    """The layout, model size and memory of a job."""

    num_replicas: int
    hosts_per_replica: int
    procs_per_host: int
    degrees: dict[str, int]
    """The size of each axis of the dense mesh, outermost first, and then of ``ep`` and ``efsdp``."""
    parameters: int
    """The number of parameters of the whole model."""
    active: int
    """The number of parameters that are active per token."""
    groups: list[RankGroup]
    """One group per pipeline rank."""
    model: Any = field(compare=False, repr=False)
    """The unsharded model on the meta device."""
    gpu: str | None
    notes: list[str]
    """Notes on settings that are valid but inefficient."""
    advice: dict[str, list[str]]
    """For each memory item, the options that would reduce it and are not in use yet."""
    host: HostMemory

    @property
    def worst(self) -> RankGroup:
        """The group that needs the most memory."""
        return max(self.groups, key=lambda group: group.memory.total)

    @property
    def lightest(self) -> RankGroup:
        return min(self.groups, key=lambda group: group.memory.total)

    @property
    def layout(self) -> str:
        """A one-line description of the ranks and their mesh."""
        replica = self.hosts_per_replica * self.procs_per_host
        axes = dict(self.degrees)
        experts = f"ep {axes.pop('ep')} x efsdp {axes.pop('efsdp')}"
        mesh = " x ".join(f"{name} {degree}" for name, degree in axes.items())
        replicas = plural(self.num_replicas, "replica")
        hosts = plural(self.hosts_per_replica, "host")
        ranks = plural(self.num_replicas * replica, "rank")
        line = f"{ranks} = {replicas} x {hosts} x {self.procs_per_host}; mesh {mesh}"
        return f"{line}; experts: {experts}" if self.active != self.parameters else line

    def shortage(self) -> str | None:
        """Return the error and its remedies if a rank does not fit into ``monarch.target_gpu``, else None."""
        if self.gpu is None:
            return None
        size = capacity(self.gpu)
        group = self.worst
        if group.memory.total <= size:
            return None
        only_saving_fails = replace(group.memory, saving={}).total <= size
        items = group.memory.saving if only_saving_fails else group.memory.items
        item, largest = max(items.items(), key=lambda pair: pair[1])
        beyond = " beyond a step's" if only_saving_fails else ""
        remedies = self.advice.get(item, [])
        return (
            f'monarch.target_gpu "{self.gpu}" has {gib(size)}, and rank {group.rank} of each replica needs '
            f"{gib(group.memory.total)}. The largest item{beyond} is {gib(largest)} for its {item}."
            + (f" Smaller with: {'; '.join(remedies)}." if remedies else "")
        )


@inspecting("the memory cannot be estimated")
def measure(config: MonarchTrainer.Config, host_bytes: float | None = None) -> JobEstimate:
    """Shard the model for each pipeline rank and count its memory.

    This changes neither the configuration nor global state, and takes about a second per pipeline rank.
    ``host_bytes`` is a host's free memory, by default that of the usual host of ``monarch.target_gpu``.

    Raises ConfigError if the degrees do not fit the model, or if TorchTitan rejects the configuration. For a model
    that cannot be counted, that is an InspectionFailed.
    """
    from monarch_titan.titan.model.model_size import parameter_counts

    installed.parallelism().check_parallelism(config)
    if not (options := installed.titan_options(config)).is_language_model:
        raise InspectionFailed.must("torchtitan.config", "give a language model to be measured", options.model_name)
    usual = usual_free_bytes(config)  # this also checks the name of the GPU
    free = host_bytes or usual

    model = installed.meta_model(config)
    groups = []
    for rank in model.first_ranks():
        with model.on_rank(rank) as rank_model:
            groups.append(_rank_group(model, rank_model, free))
    dims = model.dims
    host = count_host(config, [group.memory for group in groups], free)
    parameters, active = parameter_counts(model.whole)
    return JobEstimate(
        num_replicas=config.monarch.num_replicas,
        hosts_per_replica=config.monarch.hosts_per_replica,
        procs_per_host=config.monarch.procs_per_host,
        degrees={name: getattr(dims, name) for name in ("pp", "dp_replicate", "dp_shard", "cp", "tp", "ep")}
        | {"efsdp": dims.dp_shard * dims.cp * dims.tp // dims.ep},
        parameters=parameters,
        active=active,
        groups=groups,
        model=model.whole,
        gpu=config.monarch.target_gpu,
        host=host,
        notes=[*_host_notes(host, groups), *_idle_notes(config), *_attention_notes(model.whole)],
        advice=_advice(config, active != parameters),
    )


def gpu_warnings(config: MonarchTrainer.Config) -> list[str]:
    """Return a warning if the job does not suit ``monarch.target_gpu``. The hosts may have other GPUs."""
    if config.monarch.target_gpu is None:
        return []
    try:
        if error := format_error(config):
            return [f"the job will probably fail: {error}"]
        shortage = measure(config).shortage()
    except ConfigError:  # the model cannot be counted
        return []
    return [f"the job will probably run out of memory: {shortage}"] if shortage else []


def check_memory(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError if a local CPU run lacks the memory even for the state of its replicas, and to heal one.

    Copies in host memory do not count, because a trainer turns them off if they do not fit.
    """
    from monarch_titan.estimate.memory import state_memory

    monarch = config.monarch
    options = installed.titan_options(config)
    if monarch.scheduler != "local" or upstream.accelerator() is not None or not options.is_language_model:
        return
    try:
        with inspecting():
            model = installed.meta_model(config)
            replica = state_memory(model.config, list(model.whole.named_parameters()))
    except InspectionFailed:
        return
    healing = replica.snapshot if monarch.num_replicas > 1 else 0
    needed = (monarch.num_replicas * replica.total + healing) * options.dp_replicate
    memory = psutil.virtual_memory().total + psutil.swap_memory().total
    if needed > memory:
        raise ConfigError(
            f"{options.model_name} must fit into the memory of this host, which has no GPU: "
            f"{monarch.num_replicas} replicas (monarch.num_replicas) need at least {needed / 2**30:,.0f} GiB, got "
            f"{memory / 2**30:,.0f} GiB.",
            related=["monarch.num_replicas"],
        )


def check_disk(config: MonarchTrainer.Config, previous: ResumePoint) -> None:
    """Raise ConfigError if the disk of a new run has no room even for one copy of the weights and the optimizer."""
    from monarch_titan.estimate.memory import state_memory

    options = installed.titan_options(config)
    # The hosts of Kubernetes and SkyPilot may see another disk at that path, and with a bucket each has its own.
    is_our_disk = config.monarch.scheduler in ("local", "slurm", "allocation") and not options.bucket
    saves = options.checkpoints and not options.load_only
    if previous.step or not (is_our_disk and saves and options.is_language_model):
        return
    try:
        with inspecting():
            model = installed.meta_model(config)
            state = state_memory(model.config, list(model.whole.named_parameters())).state
    except InspectionFailed:
        return
    needed = state["parameters"] + (0 if has_own_setup(config) else state["optimizer states"])  # it may freeze weights
    folder = Path(config.dump_folder).absolute()
    disk = shutil.disk_usage(next(each for each in (folder, *folder.parents) if os.path.isdir(each)))
    if disk.total and disk.free < needed:  # some network file systems report no size
        ways = "choose another disk, or keep no model with checkpoint.enable = false"
        rule = f"have room for a checkpoint of at least {needed / GIB:,.1f} GiB"
        raise ConfigError.must("dump_folder", rule, f"{config.dump_folder!r} with {disk.free / GIB:,.1f} GiB: {ways}")


def _rank_group(model: BaseMetaModel, rank_model: RankModel, host_bytes: float) -> RankGroup:
    from monarch_titan.estimate import orthogonalizing
    from monarch_titan.estimate.memory import bucket_sizes, exchanged_numel, rank_memory

    return RankGroup(
        rank=rank_model.rank,
        coordinates=rank_model.coordinates,
        ranks=model.world_size // model.dims.pp,
        parameters=sum(shard.numel() for shard in rank_model.shards()),
        padding=rank_model.padding(),
        exchanged=exchanged_numel(
            model.config, (each for module in rank_model.modules for each in module.named_parameters())
        ),
        buckets=bucket_sizes(model.config, rank_model),
        tensors=len(rank_model.shards()),
        stages=len(rank_model.modules),
        memory=rank_memory(model.config, rank_model, host_bytes),
        orthogonalizing=orthogonalizing.count(model.config, rank_model),
    )


def _host_notes(host: HostMemory, groups: list[RankGroup]) -> list[str]:
    """Return a note on the items that a full GPU keeps in host memory."""
    items = sorted({item for group in groups for item in group.memory.streamed})
    shared = ", as a part of the in-memory checkpoints" if host.has_copies else ""
    return [f"Host memory keeps the {item}{shared}. monarch-titan plan shows the time for that." for item in items]


def _idle_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if there are too few micro-batches to fill the pipeline."""
    options = installed.titan_options(config)
    microbatches = options.local_batch // options.microbatch
    pp = options.pp
    if microbatches >= pp:
        return []
    return [
        f"{options.pipeline_batch_option} gives {microbatches} micro-batches to {pp} pipeline ranks: some always wait."
    ]


def _attention_notes(model: Any) -> list[str]:
    from monarch_titan.titan.model.model_size import uncounted_attention

    blocks = uncounted_attention(model)
    return (
        [f"The estimate omits the custom, linear or sparse attention of {plural(blocks, 'block')}."] if blocks else []
    )


# Advice --------------------------------------------------------------------------------------------------------------


def _advice(config: MonarchTrainer.Config, has_experts: bool) -> dict[str, list[str]]:
    """Return the options that reduce each memory item, the most direct one first."""

    options = installed.titan_options(config)
    fault_tolerance = config.fault_tolerance
    shards = ["more monarch.hosts_per_replica, with parallelism.data_parallel_shard_degree = -1"]
    if options.dp_replicate > 1:
        shards.insert(0, "parallelism.data_parallel_replicate_degree = 1")
    offload = [] if options.offloads else ["training.enable_cpu_offload = true"]
    bf16 = [] if options.bf16_optimizer_states else ['optimizer.implementation = "fused_opt_states_bf16"']
    experts = ["more parallelism.expert_parallel_degree"] if has_experts else []
    gathered = [*experts, "more parallelism.tensor_parallel_degree"]
    if options.pp == 1 and options.reshard_policy == "never":
        gathered.insert(0, 'parallelism.fsdp_reshard_after_forward = "default"')
    full = options.recomputed == 1
    tokens = [f"smaller {options.batch_option}"] if options.local_batch > 1 else []
    tokens += ["more parallelism.context_parallel_degree", "smaller training.seq_len"]
    fragments = [] if fault_tolerance.semi_sync_method != "diloco" else ["more fault_tolerance.num_fragments"]
    on_host = ['fault_tolerance.outer_state = "auto"'] if fault_tolerance.outer_state == "gpu" else []
    return {
        "parameters": shards + offload,
        "gradients": shards + offload,
        "optimizer states": bf16 + shards + offload,
        "outer state": on_host + shards + offload,
        "pieces of the outer state": shards,
        "whole matrices": ["fault_tolerance.outer_optimizer.orthogonalize = false"],
        "exchange between replicas": fragments + shards + offload,
        "gradients sent ahead": shards + offload,
        "gathered parameters": gathered,
        "unreduced gradients": gathered,
        "float8": gathered,
        "activations": ([] if full else ["full activation checkpointing"]) + tokens + on_host,
        "weights gathered for a checkpoint": ["TorchTitan 0.4", "more parallelism.pipeline_parallel_degree"],
        "logits": ["more loss chunks", *tokens],
    }


# Output --------------------------------------------------------------------------------------------------------------


def render(estimate: JobEstimate) -> RenderableType:
    """Render the layout, a table of memory items, the notes and whether the job fits the GPU."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    from monarch_titan.estimate.memory import EXCHANGE

    worst = estimate.worst
    lightest = estimate.lightest
    size = f"{parameter_count(estimate.parameters)} parameters"
    if estimate.active != estimate.parameters:
        size += f", {parameter_count(estimate.active)} of them active"
    table = Table(box=None, pad_edge=False)
    table.add_column("memory of a rank")
    table.add_column(f"rank {worst.rank}, pp {worst.coordinates['pp']}", justify="right")
    if lightest is not worst:
        table.add_column(f"rank {lightest.rank}, pp {lightest.coordinates['pp']}", justify="right")
    groups = [worst] if lightest is worst else [worst, lightest]
    for item in worst.memory.items:
        if any(group.memory.items.get(item) for group in groups):
            name = f"{item}, in place of the gradients" if item == EXCHANGE and worst.memory.freed else item
            table.add_row(name, *(gib(group.memory.items.get(item, 0)) for group in groups))
    table.add_row("peak", *(gib(group.memory.total) for group in groups), style="bold")
    for item in worst.memory.host:
        table.add_row(f"{item} (host)", *(gib(group.memory.host[item]) for group in groups))
    lines = [*map(Text, estimate.layout.split("; ")), Text(size), Text(), table]
    lines += host_lines(estimate)
    lines += [Text(f"note: {note}") for note in estimate.notes]
    if estimate.gpu is not None:
        verb, style = ("does not fit", "red") if estimate.shortage() else ("fits", "green")
        lines.append(Text(f"{verb} in {estimate.gpu} ({gib(capacity(estimate.gpu))})", style=style))
    return Group(*lines)


def host_lines(estimate: JobEstimate) -> list[Text]:
    """Render the memory of a host."""
    from rich.text import Text

    lines = [Text(line) for line in estimate.host.lines()]
    if shortage := estimate.host.shortage():
        lines.append(Text(f"warning: {shortage}", style="yellow"))
    return lines


def parameter_count(number: float) -> str:
    """Format a number of parameters, such as ``8.03B``."""
    for unit, scale in (("B", 10**9), ("M", 10**6)):
        if number >= scale:
            return f"{number / scale:,.2f}{unit}"
    return f"{number:,.0f}"
