"""What was applied and may not do what it seems to: a line each, where a ConfigError would be too much."""

from __future__ import annotations

import itertools
import os
from typing import TYPE_CHECKING

from monarch_titan import titan, upstream

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

FILES = {"c4": 1024}
"""Of streamed datasets that TorchTitan knows by name."""

RANKS_A_CORE = 4
"""More ranks than this on one CPU core are worth a line."""


def notes(config: MonarchTrainer.Config) -> list[str]:
    """All that there is to say."""
    needless = [
        f"float8_comm.{path} has nothing to carry here: {why}"
        for path, why in titan.facts(config).unused_float8_paths.items()
    ]
    return [
        *needless,
        *not_saved(config),
        *saved_later(config),
        *titan.notes(config),
        *read_by_all(config),
        *crowded(config),
        *over_gloo(config),
    ]


def over_gloo(config: MonarchTrainer.Config) -> list[str]:
    """A line where replicas with GPUs exchange over gloo because nobody has tried torch's new NCCL backend for it."""
    ours, elsewhere = config.fault_tolerance, config.monarch.scheduler != "local"
    joined = ours.enable and ours.process_group == "auto" and config.monarch.shards > 1
    if not (joined and upstream.nccl_is_rewritten() and (elsewhere or upstream.accelerator() is not None)):
        return []
    return [
        "fault_tolerance.process_group: replicas exchange over gloo, because the NCCL backend of torch 2.15 and newer "
        'was not tried with replicas that fail; process_group = "nccl" uses it'
    ]


def not_saved(config: MonarchTrainer.Config) -> list[str]:
    """A run that saves nothing, by the option that would change it."""
    facts = titan.facts(config)
    if facts.checkpoints and not facts.load_only:
        return []
    option = "checkpoint.load_only = true" if facts.checkpoints else "checkpoint.enable = false"
    if facts.exports:
        return [f"checkpoint.last_save_in_hf: no model is saved with {option}"]
    return [f"{option}: nothing is saved, and a run that ends early can only begin again"]


def saved_later(config: MonarchTrainer.Config) -> list[str]:
    """When checkpoints really come: with the first outer step at or after each multiple of ``checkpoint.interval``."""
    ours, facts = config.fault_tolerance, titan.facts(config)
    outer, interval = ours.interval, facts.checkpoint_interval
    if not (facts.checkpoints and ours.enable) or interval % outer == 0:
        return []
    due = (step for step in itertools.count(outer, outer) if step // interval > (step - outer) // interval)
    steps = ", ".join(str(step) for step in itertools.islice(due, 3))
    return [f"checkpoint.interval = {interval}: checkpoints come with outer steps, at steps {steps} and so on"]


def crowded(config: MonarchTrainer.Config) -> list[str]:
    """Many more ranks than this machine has CPU cores, where the ranks train on these."""
    monarch, cores = config.monarch, len(os.sched_getaffinity(0))
    ranks = (monarch.num_replicas + monarch.spares) * monarch.ranks_per_replica
    if monarch.scheduler != "local" or ranks <= RANKS_A_CORE * cores or upstream.accelerator() is not None:
        return []
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return [
        f"monarch.num_replicas = {monarch.num_replicas}, monarch.procs_per_host = {monarch.procs_per_host}: {ranks} "
        f"ranks share {cores} CPU cores and {memory:.0f} GiB of memory on this machine, and take turns"
    ]


def read_by_all(config: MonarchTrainer.Config) -> list[str]:
    """A line where each rank will download a whole streamed dataset to keep its share of it.

    The library ``datasets`` deals out files only to a number of readers that divides theirs.
    """
    facts = titan.facts(config)
    files, readers = FILES.get(facts.data.name), config.monarch.shards * facts.dp_ranks
    if files is None or files % readers == 0:
        return []
    fitting = [shards for shards in range(1, 1025) if files % (facts.dp_ranks * shards) == 0]
    more = next((shards for shards in fitting if shards >= config.monarch.shards), None)
    hint = f"; monarch.max_replicas = {more} would divide them" if more is not None else ""
    return [f"each of {readers} ranks downloads all {files} files of {facts.data.name}{hint}"]
