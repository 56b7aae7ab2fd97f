"""Translate options with the names of any release up to the installed one to those of the installed one."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator
from typing import Any

from monarch_titan.errors import ConfigError, UnknownOption, closest
from monarch_titan.options.given import NO_EFFECT, SourcedValue, is_within, leaves, lookup
from monarch_titan.options.sections import SECTIONS
from monarch_titan.options.settings import Settings, with_value
from monarch_titan.titan import moved_names
from monarch_titan.titan.configuration import names
from monarch_titan.titan.configuration.names import (
    ASYNC_TP,
    BALANCED,
    MICROBATCH,
    MICROBATCHES,
    OPTIMIZERS,
    STEP_BATCH,
)
from monarch_titan.titan.configuration.registry import LOCAL_TEXT
from monarch_titan.titan.v4 import datasets, models, profilers
from monarch_titan.titan.v4.from_v3 import param_groups
from monarch_titan.titan.v4.from_v3.presets import defaults_of_0_3, preset_of
from monarch_titan.titan.v4.models import CONTEXT, REGIONS
from monarch_titan.titan.v4.text_loader import LocalTextDataLoader

LOCAL_BATCH = "training.local_batch_size"
GLOBAL_BATCH = "training.global_batch_size"
PIPELINE_BATCH = "parallelism.pipeline_parallel_microbatch_size"

OPTIONAL = ("checkpointer", "validator", *profilers.SECTIONS)
"""The sections that are None while they are off."""

MODEL_OPTIONS = [path for path in (CONTEXT, REGIONS) if is_within(path, "model")]
"""The only fields of a model that a file can set."""


def translate(base: Any, given: SourcedValue) -> Settings:
    """Return the user's options outside this package's sections. ``base`` supplies the values that they depend on."""
    names.refuse_later_names(base, given)
    settings = Settings(given.source)
    for key, item in _keys(given):
        _rename(base, settings, key, item)
    _batch(base, settings, given)
    _compile(base, settings)
    _remat(settings)
    param_groups.translate(base, settings)
    for section in OPTIONAL:
        _switch(base, settings, section)
    profilers.translate(base, settings)
    _loader(base.dataloader, settings, "dataloader")
    _loader(getattr(base.validator, "dataloader", None), settings, "validator.dataloader")
    return settings


def _keys(given: SourcedValue) -> Iterator[tuple[str, SourcedValue]]:
    """Yield each key. A list of optimizers is followed by the keys of its items, which may have other sources."""
    for key, item in leaves(given):
        if key.partition(".")[0] in SECTIONS:
            continue
        yield key, item
        if names.current_name(key) == OPTIMIZERS and isinstance(item.value, list):
            indexed = {str(index): each for index, each in enumerate(item.value)}
            yield from leaves(dataclasses.replace(item, value=indexed), f"{key}.")


def _rename(base: Any, settings: Settings, key: str, item: SourcedValue) -> None:
    value = item.plain()
    path = names.current_name(key)
    is_alias = key == "dataloader.infinite" and isinstance(base.dataloader, LocalTextDataLoader.Config)
    if key in ("dataloader.infinite", *names.SHORT_NAMES) and lookup(base, key, ...) is not ... and not is_alias:
        path = key  # a field of a user's class
    if value is None and path in OPTIONAL:
        path = f"{path}.enable"
        item = with_value(item, False)
    elif value is None and path == "activation_remat":
        path = f"{path}.mode"
        item = with_value(item, "none")
    elif value == {} and key == "checkpointer":
        path = f"{path}.enable"
        item = with_value(item, True)
    elif value is None and path == "parallelism.fsdp_symm_mem_scope":
        item = with_value(item, None)
    elif value == {} and (path != key or key in ("optimizer", "compile") or hasattr(base, key.partition(".")[0])):
        settings.reasons[key] = NO_EFFECT
        return
    if key in names.IGNORED:
        default, reason = names.IGNORED[key]
        settings.reasons[key] = NO_EFFECT if value in (default, False) else f"{moved_names.release().name} {reason}"
        return
    if (values := names.VALUES.get(key)) is not None:
        if value not in list(values):
            choices = " or ".join(map(json.dumps, values))
            raise ConfigError.must(key, f"be {choices} on {moved_names.release().name}", repr(value), where=item.where)
        item = with_value(item, values[value])
    _refuse_unknown(base, key, item)
    settings.put(key, path, item)
    if removed := next((each for each in names.REMOVED if is_within(key, each)), None):
        only, reason = names.REMOVED[removed]
        allowed = json.dumps(only) if key == removed else "left out"
        settings.require(
            key == removed and value == only, path, f"be {allowed} on {moved_names.release().name}, which {reason}"
        )
        settings.drop(path, NO_EFFECT)


def _refuse_unknown(base: Any, key: str, item: SourcedValue) -> None:
    """Refuse a misspelled name of 0.3, for which the fields of 0.4 would give a misleading suggestion."""
    section, _, name = key.partition(".")
    if section == "model" and moved_names.path(key) not in MODEL_OPTIONS:
        allowed = " and ".join(MODEL_OPTIONS)
        raise ConfigError(f"{key} is code and cannot be set here; of [model], only {allowed} can.", where=item.where)
    known = hasattr(getattr(base, section, None), name.partition(".")[0])
    if known or any(is_within(key, old) for old in names.old_names()):
        return
    old = [path.partition(".")[2] for path in names.old_names() if path.startswith(f"{section}.")]
    fields = (
        [each.name for each in dataclasses.fields(getattr(base, section))]
        if old and getattr(base, section, None)
        else []
    )
    near = closest(name, old + fields)
    if near in old and section in ("training", "parallelism", "compile", "optimizer"):
        raise UnknownOption.named(key, f"{section}.{near}", where=item.where)


def _compute(settings: Settings, old: str, path: str, value: Any) -> None:
    """Set ``path`` with the source and the precedence of the option ``old``, if that is set."""
    if old in settings.items:
        settings.put(old, path, with_value(settings.items[old], value))


def _retire(settings: Settings, *old: str) -> None:
    """Remove options of 0.3 whose successors are computed."""
    for path in old:
        settings.drop(path, settings.reasons.get(path, "" if len(settings.paths[path]) > 1 else NO_EFFECT))


def _batch(base: Any, settings: Settings, given: SourcedValue) -> None:
    """Convert sequences to tokens. A batch that is not set in tokens keeps its number of sequences."""
    for path in (CONTEXT, MICROBATCH, MICROBATCHES, LOCAL_BATCH, PIPELINE_BATCH):
        settings.require(settings.value(path, 1, int) >= 1, path, "be at least 1")
    settings.require(settings.value(GLOBAL_BATCH, 1, int) != 0, GLOBAL_BATCH, "be -1 or at least 1")
    before = moved_names.read(base, CONTEXT)
    length = settings.value(CONTEXT, before)
    stated = [item for key, item in leaves(given) if moved_names.path(key) == CONTEXT]
    _follow_seq_len(settings, max(stated, key=lambda item: item.layer, default=None), length)
    _compute(settings, GLOBAL_BATCH, STEP_BATCH, max(-1, settings.value(GLOBAL_BATCH, -1) * length))
    step = base.training.num_tokens_per_train_step
    settings.default(STEP_BATCH, step * length // before if step > 0 else -1)
    tokens = max(1, base.training.num_tokens_per_microbatch_per_dp_rank * length // before)
    degree = base.parallelism.pipeline_parallel_degree
    if settings.value("parallelism.pipeline_parallel_degree", degree, int) > 1:
        _microbatches(settings, tokens, base.parallelism.num_pp_microbatches if degree > 1 else None, length)
    else:
        _compute(settings, LOCAL_BATCH, MICROBATCH, settings.value(LOCAL_BATCH, 1) * length)
        settings.default(MICROBATCH, tokens)
    _retire(settings, LOCAL_BATCH, GLOBAL_BATCH, PIPELINE_BATCH)


def _follow_seq_len(settings: Settings, stated: SourcedValue | None, length: int) -> None:
    """Keep the number of sequences, as on 0.3, if ``seq_len`` overrides a file that states its length and tokens."""
    if stated is None or type(stated.value) is not int or stated.value < 1:
        return
    for path in (MICROBATCH, STEP_BATCH):
        if (tokens := settings.value(path, -1, int)) > 0 and settings.layer(path) <= stated.layer:
            settings.items[path] = with_value(settings.items[path], tokens * length // stated.value)


def _microbatches(settings: Settings, tokens: int, count: int | None, length: int) -> None:
    """Divide a batch for a pipeline. The base has ``count`` micro-batches of ``tokens``, or None without a pipeline."""
    whole = settings.value(MICROBATCH, tokens) * settings.value(MICROBATCHES, count or 1)
    _compute(settings, PIPELINE_BATCH, MICROBATCH, settings.value(PIPELINE_BATCH, 1) * length)
    undivided = count is None and (MICROBATCHES not in settings.items or LOCAL_BATCH in settings.items)
    settings.default(MICROBATCH, length if undivided and tokens % length == 0 else tokens)
    size = settings.value(MICROBATCH)
    resized = settings.keys[MICROBATCH] == PIPELINE_BATCH and settings.layer(PIPELINE_BATCH) > settings.layer(
        MICROBATCHES
    )
    if LOCAL_BATCH in settings.items and settings.layer(LOCAL_BATCH) >= settings.layer(MICROBATCHES):
        whole = settings.value(LOCAL_BATCH) * length
        rule = f"be a multiple of the {size / length:g} sequences of a micro-batch ({PIPELINE_BATCH})"
        settings.require(whole % size == 0, LOCAL_BATCH, rule)
        _compute(settings, LOCAL_BATCH, MICROBATCHES, whole // size)
        if not settings.keys[MICROBATCH]:
            _compute(settings, LOCAL_BATCH, MICROBATCH, size)
    elif resized:
        settings.require(whole % size == 0, PIPELINE_BATCH, f"divide {LOCAL_BATCH} ({whole / length:g})")
        _compute(settings, PIPELINE_BATCH, MICROBATCHES, whole // size)
    if settings.keys.get(MICROBATCHES) == MICROBATCHES:
        settings.reasons[LOCAL_BATCH] = f"{MICROBATCHES} overrides it"
    settings.default(MICROBATCHES, whole // size)


def _compile(base: Any, settings: Settings) -> None:
    """Convert ``[compile]`` to regions, and drop switches of the model that change nothing."""
    enable = "compile.enable"
    listed = "compile.components"
    for path in (REGIONS, listed):
        value = settings.value(path, [])
        valid = isinstance(value, list) and all(isinstance(each, str) for each in value)
        settings.require(valid, path, "be a list of strings")
        for item in settings.below(path):
            settings.require(False, item, f"be set with the whole list {path} on {moved_names.release().name}")
    regions = settings.value(REGIONS, models.regions_of(base.model))
    enabled = settings.value(enable, bool(regions), bool)
    if listed in settings.items or not regions:
        regions = models.compile_regions(base.model, settings.value(listed, ["model", "loss"]))
    first, last = sorted((listed, enable), key=settings.layer)
    _compute(settings, last, REGIONS, regions if enabled else [])
    if enabled and settings.keys.get(REGIONS) == last:
        settings.paths[first].append(REGIONS)
        settings.reasons[last] = f"{moved_names.release().name} compiles these functions, not whole layers"
    _retire(settings, enable, listed)
    preset = preset_of(base.torchtitan)
    tables = (preset.converters if preset else {}) | base.torchtitan.converters
    if settings.value(ASYNC_TP, False, bool):
        if settings.value("parallelism.tensor_parallel_degree", base.parallelism.tensor_parallel_degree) == 1:
            if not models.has_async_tp(base.model):
                settings.drop(ASYNC_TP, "it has no effect with parallelism.tensor_parallel_degree = 1")
        elif any(name.endswith("_linear") and table.get("enable", True) for name, table in tables.items()):
            settings.drop(
                ASYNC_TP, f"the asynchronous layers of {moved_names.release().name} have no low-precision version"
            )
    for path, is_on in ((ASYNC_TP, models.has_async_tp), (BALANCED, models.is_balanced)):
        if settings.value(path, None, bool) is False and not is_on(base.model):
            settings.drop(path, NO_EFFECT)


def _remat(settings: Settings) -> None:
    """Let a mode replace the regions of sources with a lower precedence."""
    path = "activation_remat.mode"
    mode = settings.value(path, None, str)
    rule = 'be one of "selective", "full", "none"'
    reason = f" on {moved_names.release().name}, which has no memory budget" if mode == "memory_budget" else ""
    settings.require(mode in ("selective", "full", "none"), path, rule + reason)
    for other in settings.below("activation_remat"):
        if settings.layer(other) < settings.layer(path) and (mode == "none" or other.endswith("_regions")):
            settings.drop(other, NO_EFFECT)
        settings.require(mode != "none" or other == path, other, 'be left out with mode "none"')


def _switch(base: Any, settings: Settings, section: str) -> None:
    """Decide ``enable`` for a section that is None while it is off. An option in 0.4's way switches it on."""
    below = settings.below(section)
    new = any(settings.keys[path] == path for path in below)
    if section == "validator":  # it has the same name in both versions, so the base decides
        new = new and defaults_of_0_3(base.torchtitan) is None
    if below:
        settings.default(f"{section}.enable", new or lookup(base, section) is not None)


def _loader(loader: Any, settings: Settings, section: str) -> None:
    """Drop the options that only the other kind of loader has: Grain's, or that of ``local_text``."""
    dataset = f"{section}.dataset"
    grain, local = (
        {each.name for each in dataclasses.fields(kind.Config)}
        for kind in (datasets.GrainDataLoader, LocalTextDataLoader)
    )
    if not isinstance(loader, datasets.GrainDataLoader.Config | LocalTextDataLoader.Config | None):
        return
    is_local = settings.value(dataset, datasets.name_and_path(loader)[0]) == LOCAL_TEXT
    for path in settings.below(section):
        name = path.removeprefix(f"{section}.").partition(".")[0]
        replaced = settings.layer(path) < settings.layer(dataset)
        if is_local and replaced and name in grain - local | {"max_num_documents"}:
            settings.drop(path, NO_EFFECT)
        elif not is_local and name in local - grain - {"dataset_path"}:
            reason = f"only {LOCAL_TEXT} has this option on {moved_names.release().name}, whose loader reads in threads"
            settings.drop(path, reason if settings.value(path) and not replaced else NO_EFFECT)
