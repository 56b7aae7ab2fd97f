"""The size of each source of ``local_text`` in tokens, and the counts with which a start continues them."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.run_record import SourceTokens
from monarch_titan.data.reading.sampling import measure, sequences_in
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.selection.manifest import ListedSource
from monarch_titan.data.sources import ConfiguredSource, readable
from monarch_titan.errors import ConfigError
from monarch_titan.resume.data import RunData, list_data, local_sources
from monarch_titan.resume.one_time_options import set_record
from monarch_titan.titan import installed
from monarch_titan.titan.rules.common_rules import known_tokenizer

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

STANDARD_LIBRARY = "Python's standard library"


def training_sources(
    config: MonarchTrainer.Config, data: RunData
) -> list[tuple[ConfiguredSource | None, ListedSource]]:
    """Return each source in the manifest of the training data, with its options unless it has been removed."""
    section = installed.titan_options(config).data.section
    configured = next((each for dataset, each in local_sources(config) if dataset.section == section), [])
    manifest = next((each.manifest for dataset, each in data.inventories if dataset.section == section), [])
    return [(None if listed.number is None else configured[listed.number], listed) for listed in manifest]


def tokens_in(config: MonarchTrainer.Config, source: ConfiguredSource | None, listed: ListedSource) -> int:
    """Return the tokens of one epoch of a source, or 0 if they cannot be measured."""
    if source is None or not (source.path and listed.entries):
        return 0
    length = max(1, installed.titan_options(config).seq_len)
    try:
        if (tokenizer := known_tokenizer(config)) is None:
            return 0
        with readable(source.options.option):
            documents = list(measure(Corpus.of(source.path, source.options, listed), tokenizer))
    except ConfigError:  # the ranks skip a bad row, or report it
        return 0
    return round(length * sequences_in(documents, length))


def continue_sources(config: MonarchTrainer.Config, point: ResumePoint, data: RunData) -> None:
    """Give the record of a start one entry for each of its sources."""
    if (record := config.torchtitan.start.record) is None:
        return
    resumes = point.plain is None and installed.titan_options(config).loads_data_position
    keeps_counts = resumes and point.readers is None
    left = [each if keeps_counts else dataclasses.replace(each, earlier=each.tokens) for each in record.sources]
    sources = []
    for source, listed in training_sources(config, data):
        path = listed.path or STANDARD_LIBRARY
        # A resumed manifest keeps its order, also for a folder that has moved.
        is_known = resumes and len(sources) < data.resumed_sources and left
        before = left[0] if is_known else next((each for each in left if each.path == path), SourceTokens(path=path))
        left = [each for each in left if each is not before]
        stored = sum(entry.size for entry in listed.entries)
        size = before.size if before.size and before.bytes == stored else tokens_in(config, source, listed)
        sources.append(dataclasses.replace(before, path=path, size=size or before.size, bytes=stored))
    set_record(config, dataclasses.replace(record, sources=[*sources, *left]))


def planned_sources(config: MonarchTrainer.Config) -> list[tuple[ConfiguredSource, ListedSource]]:
    """Return the sources that a job reads, or none if they cannot be listed: a plan is often made far from the data."""
    try:
        return [(source, listed) for source, listed in training_sources(config, list_data(config)) if source]
    except ConfigError:
        return []


def epoch_lines(
    config: MonarchTrainer.Config, point: ResumePoint, sources: list[tuple[ConfiguredSource, ListedSource]]
) -> list[str]:
    """Return a line for each source, with how often the run will have read it after the steps that are left."""
    options = installed.titan_options(config)
    steps = max(0, options.steps - point.planned_step)
    before = {each.path: each.tokens for each in point.record.sources}
    tokens = steps * options.step_batch * options.seq_len * config.monarch.num_replicas
    total_weight = sum(source.weight for source, _ in sources)
    lines = []
    for source, listed in sources:
        if size := tokens_in(config, source, listed):
            share = before.get(listed.path or "", 0) + round(tokens * source.weight / total_weight)
            read = f"read {share / size:,.2f} times, for {share:,}" if options.data.infinite else "read at most once"
            lines.append(f"  {listed.path}: about {size:,} tokens, {read}")
    later = f" after step {point.step}" if point.step else ""
    return [f"\nThe {steps:,} steps{later} train {tokens:,} tokens. At the end:", *lines] if lines else []
