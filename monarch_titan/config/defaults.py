"""Defaults that follow other options."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from monarch_titan.config.legacy import LEGACY_SOURCE
from monarch_titan.config.origins import (
    CALLBACKS,
    EXCHANGE_TIMEOUT,
    FUNCTION,
    MOMENTUM,
    NESTEROV,
    RANKS,
    SYNC_STEPS,
)
from monarch_titan.config.paid_gpus import requested_gpus
from monarch_titan.config.timeouts import COLLECTIVE_TIMEOUTS
from monarch_titan.options.given import lookup
from monarch_titan.options.sections import DAY, SECTIONS, FaultTolerance, Monarch
from monarch_titan.runtime import timeouts
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

FOLLOWS = {
    "monarch.recovery.respawns": ("monarch.recovery.max_failures",),
    "monarch.recovery.max_backoff_seconds": ("monarch.recovery.backoff_seconds",),
    "monarch.recovery.stall_timeout_seconds": ("monarch.recovery.hang_timeout_seconds",),
    NESTEROV: (MOMENTUM,),
    SYNC_STEPS: ("fault_tolerance.num_fragments", "fault_tolerance.fragment_sync_delay"),
}
"""Option -> the options that its default must not contradict."""


def derive_defaults(config: MonarchTrainer.Config, sources: Mapping[str, str]) -> None:
    """Make the defaults fit the options that are set, in place.

    ``sources`` maps each option that is set to its source, as ``options_set`` returns it.
    """
    _adjust_sections(config, sources)
    # A replica without data reaches each quorum at once. Its peers would be late for all of them.
    if not installed.titan_options(config).data.infinite:
        config.monarch.lighthouse.max_join_wait_ms = None
    is_default = EXCHANGE_TIMEOUT not in sources and lookup(config, EXCHANGE_TIMEOUT) == _default(EXCHANGE_TIMEOUT)
    # A CPU may orthogonalize for minutes, and a faster peer waits for it within the exchange.
    takes_long = installed.titan_options(config).may_use_gpus or config.fault_tolerance.outer_optimizer.orthogonalize
    if is_default and takes_long:
        config.fault_tolerance.process_group_timeout_ms = 1000 * timeouts.LARGE_EXCHANGE_SECONDS
    extend_collective_timeouts(config, lambda option: option in sources)
    if RANKS not in sources and config.monarch.procs_per_host == 1:
        _derive_ranks(config)


def _derive_ranks(config: MonarchTrainer.Config) -> None:
    """Choose ``procs_per_host``."""
    monarch = config.monarch
    if monarch.scheduler == "allocation":
        monarch.procs_per_host = requested_gpus(monarch) or 1
        if not ranks_fit(config):
            monarch.procs_per_host = max(1, needed_ranks(config) // max(1, monarch.hosts_per_replica))
    elif monarch.hosts_per_replica == 1:
        monarch.procs_per_host = needed_ranks(config)


def ranks_fit(config: MonarchTrainer.Config) -> bool:
    """Return whether the degrees of parallelism can divide the ranks of a replica."""
    ranks = config.monarch.ranks_per_replica
    needed = needed_ranks(config)
    return ranks % needed == 0 if installed.titan_options(config).dp_shard == -1 else ranks == needed


def has_replica_options(config: MonarchTrainer.Config) -> bool:
    """Return whether an option of ``REPLICA_SECTIONS`` other than ``CALLBACKS`` is changed."""
    default = Monarch(**{name: getattr(config.monarch, name) for name in CALLBACKS})
    return (config.monarch, config.fault_tolerance) != (default, FaultTolerance())


def needed_ranks(config: MonarchTrainer.Config) -> int:
    """Return the ranks that the degrees of parallelism need."""
    options = installed.titan_options(config)
    ranks = max(options.dp_replicate * options.tp * options.pp * options.cp, 1) * max(options.dp_shard, 1)
    if options.dp_shard == -1:  # expert parallelism reuses the ranks of the other axes, so there must be enough
        ranks *= max(1, options.ep // ranks)
    return ranks


def _adjust_sections(config: MonarchTrainer.Config, sources: Mapping[str, str]) -> None:
    """Adjust the defaults of this package's sections, so they do not contradict the options that are set.

    An option is set by a file, the command line or a configuration function. A run's ``config.toml`` also contains
    default values. These are adjusted too if the conflicting option comes from another source.
    """

    def adjustable(path: str) -> bool:
        """Return whether an option is at its default while one of the options that it depends on is set."""
        causes = {sources.get(name, FUNCTION) for name in FOLLOWS[path] if lookup(config, name) != _default(name)}
        if sources.get(path) == LEGACY_SOURCE:
            return bool(causes)
        return lookup(config, path) == _default(path) and bool(causes) and sources.get(path) not in causes

    recovery = config.monarch.recovery
    fault_tolerance = config.fault_tolerance
    if adjustable("monarch.recovery.respawns") and recovery.max_failures > 0:
        recovery.respawns = min(recovery.respawns, recovery.max_failures)
    if adjustable("monarch.recovery.max_backoff_seconds"):
        recovery.max_backoff_seconds = max(recovery.max_backoff_seconds, recovery.backoff_seconds)
    if adjustable("monarch.recovery.stall_timeout_seconds"):
        recovery.stall_timeout_seconds = max(recovery.stall_timeout_seconds, recovery.hang_timeout_seconds)
    if adjustable(NESTEROV) and fault_tolerance.outer_optimizer.momentum == 0:
        fault_tolerance.outer_optimizer.nesterov = False
    fragments = fault_tolerance.num_fragments
    delay = fault_tolerance.fragment_sync_delay
    if adjustable(SYNC_STEPS) and fault_tolerance.semi_sync_method == "diloco" and fragments > 0:
        interval = max(-(-fault_tolerance.sync_steps // fragments), delay + 1)  # steps between two fragments
        fault_tolerance.sync_steps = interval * fragments


def validate_at_outer_steps(config: MonarchTrainer.Config) -> list[str]:
    """Round ``validator.freq`` up to outer steps, between which each replica has its own weights. Returns a note."""
    options = installed.titan_options(config)
    section = config.fault_tolerance
    trains_apart = config.monarch.data_shards > 1 and section.semi_sync_method != "none" and section.sync_steps > 0
    if not (options.validates and trains_apart and (given := options.validation_interval) % section.sync_steps):
        return []
    options.validation_interval = rounded = given + -given % section.sync_steps
    return [
        f"validator.freq = {rounded} instead of {given}, because replicas have the same weights only at outer steps"
    ]


def _default(path: str) -> Any:
    return lookup({name: section() for name, section in SECTIONS.items()}, path)


def extend_collective_timeouts(config: MonarchTrainer.Config, is_set: Callable[[str], bool]) -> None:
    """Make the collectives inside a replica outlast the waits of a single rank, unless their timeouts are set."""
    options = installed.titan_options(config)
    exchange = config.fault_tolerance.process_group_timeout_ms / 1000
    longest = min(max(config.monarch.recovery.stall_timeout_seconds, exchange), DAY)
    for option, name in COLLECTIVE_TIMEOUTS.items():
        if not is_set(option) and getattr(options, name) <= longest:
            setattr(options, name, math.ceil(longest) + timeouts.COLLECTIVE_MARGIN_SECONDS)
