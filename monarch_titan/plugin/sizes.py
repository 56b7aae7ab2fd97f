"""``monarch.min_hosts_per_replica``: the sizes that a job's replicas can take, and a configuration at one of them."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from monarch_titan.config.checks import check
from monarch_titan.controller.resizing import smaller_sizes
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job_fit import measure
from monarch_titan.estimate.plan import PlanAssumptions, plan
from monarch_titan.launch.agents.job_queue import mixes_jobs
from monarch_titan.launch.launcher import scheduler
from monarch_titan.options.given import require
from monarch_titan.resume.data import local_sources
from monarch_titan.titan import installed
from monarch_titan.titan.user_code.inspection import InspectionFailed
from monarch_titan.titan.user_code.tree import deep_copy

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

OPTION = "monarch.min_hosts_per_replica"

MOST_SIZES = 8
"""The model is sharded once for each, which takes seconds for a large one."""


class ReplicaSizes(NamedTuple):
    """The numbers of hosts with which a replica can train."""

    speeds: dict[int, float]
    """Each, largest first -> its tokens per GPU and second, relative to the full size. 1 without a GPU to plan for."""
    obstacle: str = ""
    """The reason against the largest of the others."""


def allowed_sizes(config: MonarchTrainer.Config) -> ReplicaSizes:
    """Return the sizes of a checked job: only its own without the option. Raises ConfigError."""
    monarch = config.monarch
    full = monarch.hosts_per_replica
    if (fewest := monarch.min_hosts_per_replica) is None:
        return ReplicaSizes({full: 1.0})
    if not (possible := smaller_sizes(full)):
        raise ConfigError.must(OPTION, "not be set with fewer than 4 monarch.hosts_per_replica", fewest)
    rule = f"be between {possible[-1]} and {possible[0]}, at most a quarter below monarch.hosts_per_replica"
    require(fewest in possible, OPTION, rule, fewest)
    if need := unmet_need(config):
        raise ConfigError.must(OPTION, f"go with {need}", fewest)
    sizes = possible_sizes(config)
    if len(sizes.speeds) == 1:
        raise ConfigError.must(OPTION, "allow a size that the job can train with", fewest, cause=sizes.obstacle)
    return sizes


def unmet_need(config: MonarchTrainer.Config) -> str:
    """Return all that a job lacks to see missing hosts, and to change its ranks without losing a token."""
    return "; and ".join(_unmet_needs(config))


def _unmet_needs(config: MonarchTrainer.Config) -> Iterator[str]:
    monarch = config.monarch
    options = installed.titan_options(config)
    if monarch.scheduler in ("local", "allocation"):
        yield 'monarch.scheduler = "slurm" and monarch.extra_hosts = 1 or more, since no host returns here'
    elif monarch.extra_hosts < fewest_extra_hosts(config):
        yield "monarch.extra_hosts = 1 or more, since the scheduler otherwise takes back all hosts of a replica"
    if not options.checkpoints or options.load_only:
        yield "checkpoints that are saved"
    if all(dataset.section != options.data.section for dataset, _ in local_sources(config)):
        yield 'dataloader.dataset = "local_text", since no other dataset resumes exactly on other ranks'
    if monarch.missed_steps == "make_up" and not config.fault_tolerance.enable:
        yield 'fault_tolerance.enable = true and semi_sync_method = "none", which make up for the smaller steps'


def fewest_extra_hosts(config: MonarchTrainer.Config) -> int:
    """Return the ``monarch.extra_hosts`` with which the job's scheduler replaces single hosts."""
    monarch = config.monarch
    if monarch.scheduler in ("local", "allocation"):
        return 1
    return 0 if mixes_jobs(scheduler(monarch, Path(config.dump_folder)), 0) else 1


def possible_sizes(config: MonarchTrainer.Config, most: int = MOST_SIZES) -> ReplicaSizes:
    """Return the sizes that pass the checks and fit ``monarch.target_gpu``, down to the option if that is set.

    The search ends after ``most`` smaller ones.
    """
    monarch = config.monarch
    speeds = {monarch.hosts_per_replica: 1.0}
    obstacle = ""
    full_speed = None
    for size in smaller_sizes(monarch.hosts_per_replica, monarch.min_hosts_per_replica):
        try:
            speed = _speed(checked_at(config, size))
        except ConfigError as error:
            obstacle = obstacle or f"with {size} hosts, {error.message}"
            continue
        full_speed = full_speed or _speed(deep_copy(config), must_fit=False)
        speeds[size] = speed / full_speed
        if len(speeds) > most:
            break
    return ReplicaSizes(speeds, obstacle)


def _speed(config: MonarchTrainer.Config, *, must_fit: bool = True) -> float:
    """Shard the model with the installed torch, and return its planned speed. Raises ConfigError."""
    try:
        if config.monarch.target_gpu is None:
            measure(config)
            return 1.0
        job = plan(config, gpu=None, hosts=None, assumed=PlanAssumptions())
    except InspectionFailed:  # the model works only in a trainer, whose first steps will tell
        return 1.0
    if must_fit and (shortage := job.estimate.shortage()):
        raise ConfigError(shortage)
    return job.speed


def checked_at(config: MonarchTrainer.Config, size: int) -> MonarchTrainer.Config:
    """Return a copy of a configuration with another size. Raises ConfigError if its options do not allow that."""
    other = deep_copy(config)
    take_size(other, size)
    check(other, files=False)
    return other


def take_size(config: MonarchTrainer.Config, size: int) -> None:
    """Give the replicas another size, in place."""
    options = installed.titan_options(config)
    planned_batch = options.step_batch
    config.monarch.hosts_per_replica = size
    start = dataclasses.replace(config.torchtitan.start, step_share=options.step_batch / planned_batch)
    config.torchtitan = config.torchtitan.with_start(start)
