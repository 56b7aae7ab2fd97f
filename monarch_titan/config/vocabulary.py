"""Refuses a tokenizer with another vocabulary than that of the checkpoint, or of a new run's published model."""

from __future__ import annotations

import contextlib
import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan.checkpoints.folder.assets import ASSETS, TOKENIZER, saved_assets
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.step_files import CONFIG
from monarch_titan.config.writer import named_tokenizer
from monarch_titan.errors import ConfigError
from monarch_titan.resume.earlier_starts import recorded_model
from monarch_titan.resume.previous import run_folder
from monarch_titan.stored.step import vocabulary_checksum
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.registry import BYTE_TOKENIZER
from monarch_titan.titan.hf import hub
from monarch_titan.titan.hf.hugging_face import tokenizer_settings
from monarch_titan.titan.text.assets import replace_lost_files, tokenizer_files
from monarch_titan.titan.text.tokenizer import configured_template, vocabulary_source
from monarch_titan.titan.text.vocabulary import Vocabulary

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


@dataclasses.dataclass(frozen=True, kw_only=True, slots=True)
class _Trained:
    """The tokenizer that some weights were trained with."""

    weights: str
    """The name of the weights in a message."""
    source: str
    """A folder, which may be gone, or ``BYTE_TOKENIZER``; empty if unknown."""
    remedy: str = ""
    """The advice in the error for another vocabulary. If empty, a change may be intended, and gets only a note."""
    checksum: str | None = None
    """The checksum of the vocabulary, if the checkpoint has that instead of the tokenizer's files."""


def use_trained_tokenizer(config: MonarchTrainer.Config, previous: ResumePoint) -> list[str]:
    """Combine ``replace_lost_files`` and ``require_same_vocabulary``. Returns notes. Raises ConfigError."""
    notes = replace_lost_files(config, previous.step_dir)
    return notes + require_same_vocabulary(config, previous) + template_notes(config, previous)


def template_notes(config: MonarchTrainer.Config, previous: ResumePoint) -> list[str]:
    """Return a note if the chat template is not that of the checkpoint. Raises ConfigError."""
    saved = saved_assets(previous.step_dir, TOKENIZER)
    if saved is None or not (before := _template(saved)):
        return []
    if before == (configured_template(config) or _template(Path(vocabulary_source(config)))):
        return []
    return [f"the chat template has changed since step {previous.step}; chats and the export get the new one"]


def _template(folder: Path) -> object:
    with contextlib.suppress(OSError, ValueError):
        file = folder / hub.TEMPLATE_FILE
        return file.read_text(encoding="utf-8") if file.is_file() else tokenizer_settings(folder).get("chat_template")
    return None


def require_same_vocabulary(config: MonarchTrainer.Config, previous: ResumePoint) -> list[str]:
    """Raise ConfigError if the weights that a start loads are known to have another vocabulary. Returns notes."""
    is_own_step = previous.step and previous.plain is None
    trained = _of_checkpoint(config, previous) if is_own_step else _of_initial_weights(config)
    if trained is None or not (source := vocabulary_source(config)):
        return []
    if trained.checksum and (checksum := vocabulary_checksum(source)):
        if checksum != trained.checksum:
            raise _refusal(config, trained, "the tokens or their ids differ")
        return []
    if not trained.source or _same_files(source, trained.source):
        return []
    before = _vocabulary(trained.source)
    if before is None and is_own_step and source == BYTE_TOKENIZER:
        raise _refusal(config, trained, "each byte is a token")
    if before is None or (now := _vocabulary(source)) is None:  # check_tokenizer reports a folder without one
        return []
    if difference := now.difference(before):
        if trained.remedy:
            raise _refusal(config, trained, difference)
        return [f"hf_assets_path has another vocabulary than {trained.weights}, which must relearn it: {difference}"]
    if now.words != before.words:
        return [f"hf_assets_path: it normalizes or splits text unlike the tokenizer of {trained.weights}"]
    return []


def _of_checkpoint(config: MonarchTrainer.Config, previous: ResumePoint) -> _Trained:
    run = run_folder(config)
    checkpoint = previous.step_dir
    bucket = installed.titan_options(config).bucket
    weights = f"step {previous.step} of the run in {bucket or run.path}"
    new_run = f"use another dump_folder{' and URL' if bucket else ''} for a new run"
    if (saved := saved_assets(checkpoint, TOKENIZER)) is not None:
        # A start fetches these files from the bucket, and takes them for any folder that is missing.
        folder = run.step_dir(previous.replicas[0], previous.step) / ASSETS / TOKENIZER
        return _Trained(weights=weights, source=str(saved), remedy=f"set it to '{folder}', or {new_run}")
    file = previous.config_file
    source = named_tokenizer(file) if file else previous.options.get("torchtitan", {}).get("model", "")
    restore = f'set it to "{source}"' if source == BYTE_TOKENIZER else f"use the tokenizer that was in {source!r}"
    checksum = recorded_model(run, previous).get("tokens")
    if not checksum and source != BYTE_TOKENIZER:
        restore += " (if that folder has another one now, rename it)"
    return _Trained(weights=weights, source=source, remedy=f"{restore}, or {new_run}", checksum=checksum)


def _of_initial_weights(config: MonarchTrainer.Config) -> _Trained | None:
    if named := installed.titan_options(config).initial_weights:  # TorchTitan loads these with any tokenizer
        folder = Path(named)
        source = saved_assets(folder, TOKENIZER) or named_tokenizer(folder / CONFIG) or folder
        return _Trained(weights=f"the initial weights {named!r}", source=str(source))
    base = config.torchtitan
    if not base.model or base.train_from_scratch:
        return None
    options = "checkpoint.initial_load_path and initial_load_in_hf"
    remedy = f"leave it out or, to replace the vocabulary on purpose, name the weights with {options}"
    return _Trained(weights=f"the initial weights {base.model!r}", source=str(hub.model_folder(base)), remedy=remedy)


def _refusal(config: MonarchTrainer.Config, trained: _Trained, difference: str) -> ConfigError:
    named = installed.titan_options(config).tokenizer_folder or BYTE_TOKENIZER
    value = f"{named!r}, where {difference}: {trained.remedy}"
    return ConfigError.must("hf_assets_path", f"have the vocabulary of {trained.weights}", value)


def _vocabulary(source: str) -> Vocabulary | None:
    return Vocabulary.of_bytes() if source == BYTE_TOKENIZER else Vocabulary.read(Path(source))


def _same_files(one: str, other: str) -> bool:
    """Return whether two tokenizers have identical files. This spares most starts the seconds of loading both."""
    if one == other or BYTE_TOKENIZER in (one, other):
        return one == other
    try:
        return _contents(one) == _contents(other)
    except OSError:
        return False


def _contents(folder: str) -> dict[Path, bytes]:
    return {name: path.read_bytes() for name, path in tokenizer_files(Path(folder)).items()}
