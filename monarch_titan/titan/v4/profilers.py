"""The profilers' options. TorchTitan 0.4 has a switch for each profiler, and 0.5 a section that may be None."""

from __future__ import annotations

import dataclasses
from typing import Any

from monarch_titan.options.given import NO_EFFECT, lookup, nested
from monarch_titan.options.overlay import apply, changed_fields, derive
from monarch_titan.options.settings import Settings, with_value
from monarch_titan.titan import moved_names

CLASSES = {
    "trace": "observability.profiler.KinetoTraceProfiler",
    "memory_snapshot": "observability.profiler.MemorySnapshotProfiler",
}

CUSPY = "observability.profiler.CuspyTraceProfiler"
"""The other class for traces. Any of its own options selects it."""

SECTIONS = {f"profiler.{name}": name for name in CLASSES} if moved_names.since(5) else {}

SNAPSHOTS = "profiler.enable_memory_snapshot"


def translate(base: Any, settings: Settings) -> None:
    """Keep the meaning of 0.4's options, once each section has its ``enable``."""
    if not SECTIONS:
        return
    _snapshots_follow_traces(base, settings)
    for path in ("profiler.cuspy", "profiler.cuspy.enable_event_node_ids"):
        settings.drop(path, f"{moved_names.release().name} has no such option" if settings.value(path) else NO_EFFECT)
    for section, name in SECTIONS.items():
        switch = f"{section}.enable"
        known = {moved_names.path(old) for old in moved_names.former_paths()} - {switch}
        if not settings.value(switch, kind=bool):  # 0.5 would refuse values that 0.4 has ignored
            with_all_fields = moved_names.imported(CUSPY if name == "trace" else CLASSES[name]).Config()
            for path in known.intersection(settings.below(section)):
                table = nested(path.removeprefix(f"{section}."), settings.items[path])
                changed_fields(with_all_fields, table, section)  # 0.4 has checked its type
                has_other_effect = len(settings.paths[settings.keys[path]]) > 1
                settings.drop(path, "" if has_other_effect else NO_EFFECT)


def _snapshots_follow_traces(base: Any, settings: Settings) -> None:
    """Give memory snapshots without a frequency that of the traces, also if those are off."""
    path = moved_names.path("profiler.memory_snapshot_freq")
    if settings.value(path) is None:
        settings.drop(path, NO_EFFECT)
    of_traces = moved_names.path("profiler.profile_freq")
    frequency = settings.value(of_traces, lookup(base, of_traces))
    has_own = path in settings.items or lookup(base, path) is not None
    if settings.paths[SNAPSHOTS] and frequency is not None and not has_own:
        settings.put(SNAPSHOTS, path, with_value(settings.items[moved_names.path(SNAPSHOTS)], frequency))
        if of_traces in settings.items:
            settings.paths[settings.keys[of_traces]].append(path)


def take_profilers(config: Any, settings: Settings) -> None:
    """Apply the options of the sections, and remove them from ``settings``."""
    for section, name in SECTIONS.items():
        if not settings.below(section):
            continue
        enable = settings.take(f"{section}.enable", kind=bool)
        present = getattr(config.profiler, name) or moved_names.imported(CLASSES[name]).Config()
        table = settings.take_table(section)
        cuspy = moved_names.imported(CUSPY).Config
        if name == "trace" and any(hasattr(cuspy, key) and not hasattr(present, key) for key in table.value):
            present = derive(present, cuspy)
        profiler = apply(present, table, section)
        config.profiler = dataclasses.replace(config.profiler, **{name: profiler if enable else None})


def selecting_keys(config: Any) -> dict[str, Any]:
    names = [name for name in SECTIONS.values() if hasattr(config.profiler, name)]  # it may be a user's class
    keys = {name: {"enable": getattr(config.profiler, name) is not None} for name in names}
    if "trace" in keys and type(config.profiler.trace) is moved_names.imported(CUSPY).Config:
        keys["trace"]["trace_format"] = config.profiler.trace.trace_format
    return {"profiler": keys} if keys else {}
