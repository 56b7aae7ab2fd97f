"""A recipe as a TOML file to edit: with its reasons, and with the options that people change first."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan.config.loader import find, load_given
from monarch_titan.config.recipes import composition, references
from monarch_titan.config.sources import COMMAND_LINE
from monarch_titan.config.toml_text import as_toml
from monarch_titan.options.given import OptionStatus, leaves, lookup, merge, nested, with_source, without
from monarch_titan.titan import installed
from monarch_titan.titan.configuration import names
from monarch_titan.titan.configuration.names import RATE
from monarch_titan.titan.configuration.registry import BYTE_TOKENIZER

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

EDIT_FIRST = {
    "dump_folder": "the run resumes from the checkpoints in this folder",
    "hf_assets_path": "the folder of the tokenizer",
    "training.steps": "also the length of the learning-rate schedule",
    "training.local_batch_size": "sequences per rank and step",
    "training.seq_len": "tokens per sequence",
    RATE: "the peak learning rate",
    "dataloader.dataset": 'for your own files, "local_text" with dataset_path',
    "monarch.num_replicas": "the number of replicas",
}

OTHER_NAMES = {"training.local_batch_size": names.MICROBATCH, "training.seq_len": names.CONTEXT, RATE: "optim"}
"""Option -> the beginning of other names under which a recipe may have set it."""


def copy_of(name: str, overrides: Sequence[str], file: Path) -> str:
    """Return the TOML text for ``file``, which trains as the recipe does with these overrides. Raises ConfigError."""
    given = find(name, overrides)
    config = load_given(given).config
    choices, rest = composition.split(overrides, name)
    tree = references.with_arguments(composition.read(name, choices), rest)
    changed = {path: item for path, item in leaves(tree) if COMMAND_LINE in item.sources()}
    for path, item in list(leaves(tree)):
        if item.text is not None and item.text == lookup(config, path):  # such as a folder named 1.10
            tree = merge(tree, nested(path, with_source(item.text, item.source)))
    if "compile" not in given.value:  # the run in dump_folder began without it
        tree.value.pop("compile", None)
    origins = composition.origins(name, choices)
    present = dict(_present_values(config))
    long = names.SHORT_NAMES[RATE]
    if RATE in present and (rate := dict(leaves(tree)).get(long)) is not None:
        tree = merge(without(tree, long), nested(RATE, rate))
        if long in origins and long not in changed:
            origins[RATE] = origins.pop(long)
    for path, value in present.items():
        other = OTHER_NAMES.get(path, path)
        if not any(key.startswith((path, other, names.current_name(other))) for key, _ in leaves(tree)):
            tree = merge(tree, nested(path, with_source(value, "defaults")))
    rows = [
        OptionStatus.applied(path, path, item, f"edit first: {EDIT_FIRST[path]}")
        for path, item in leaves(tree)
        if path in EDIT_FIRST
    ]
    heading = [f"A copy of the recipe {name}.", "", f"    monarch-titan train {shlex.quote(str(file))}"]
    text = as_toml(tree.plain(), heading, rows, first=("training", "optimizer", "dataloader"))
    reasons = {path: origin for path, origin in origins.items() if path not in changed}
    return composition.with_reasons(text, reasons)


def _present_values(config: MonarchTrainer.Config) -> Iterator[tuple[str, Any]]:
    """Yield the options of ``EDIT_FIRST`` that a recipe usually leaves to TorchTitan's configuration function."""
    from monarch_titan.titan.checks.checkpoint_checks import recorded

    options = installed.titan_options(config)
    groups = recorded(config)["optimizer"].get("param_groups", [])
    yield "hf_assets_path", options.tokenizer_folder or BYTE_TOKENIZER
    yield "training.steps", options.steps
    if options.is_language_model and options.microbatch * options.seq_len == options.microbatch_tokens:
        yield "training.local_batch_size", options.local_batch
        yield "training.seq_len", options.seq_len
    if len(groups) == 1 and "lr" in groups[0].get("optimizer_kwargs", {}):
        yield RATE, groups[0]["optimizer_kwargs"]["lr"]
