"""The settings for ``torchtitan.model`` that follow its data: the length for chats, and the schedule of one pass.

A new run measures its data. A resumed run takes the values of its checkpoint, so added files only raise its limit.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from monarch_titan.data.inventory import take_inventory
from monarch_titan.data.reading.sampling import MeasuredDocument, measure, sequences_in
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.sources import readable
from monarch_titan.errors import ConfigError
from monarch_titan.resume.data import local_sources
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.names import manual_name
from monarch_titan.titan.configuration.stored_options import stored_value
from monarch_titan.titan.rules.common_rules import build_tokenizer
from monarch_titan.titan.user_code.calls import user_module

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

SEQ_LEN = "training.seq_len"
STEPS = "training.steps"

NEGLIGIBLE = 0.01
"""The share of the chats, and of their answers' tokens, below which long ones are skipped."""

STEP_TOKENS = 8192
"""The tokens of a rank's step on a GPU. A longer sequence makes each step larger, and the steps of a pass fewer."""


class DataFit:
    """Measures the training data of a configuration, at most once.

    Args:
        stored: the ``config.toml`` of the checkpoint that the run resumes from; empty for a new run.
    """

    def __init__(self, config: MonarchTrainer.Config, stored: dict[str, Any]) -> None:
        self._config = config
        self._stored = stored
        self.is_one_pass = not installed.titan_options(config).data.infinite

    def kept(self, option: str) -> Any:
        """Return the value with which a resumed run has trained, or None."""
        return stored_value(self._stored, option)

    def length(self, default: int, context: int) -> tuple[int, str] | None:
        """Return a sequence length and its reason, if ``default`` does not do.

        It is at most ``context``, the model's limit. Raises ConfigError if a few chats would set a length that suits
        no others.
        """
        kept = self.kept(SEQ_LEN)
        if kept and installed.titan_options(self._config).loads_data_position:
            return kept, "as in the run so far"
        chats = [each for each in self._documents if each.answers]
        length = kept or default
        while length < context and _share_beyond(chats, length) >= NEGLIGIBLE:
            length = min(2 * length, context)
        if length > max(STEP_TOKENS, kept or default):
            _require_many_long(chats, length)
        return None if length == default else (length, f"for the long chats; the model allows {context:,}")

    def steps(self, config: MonarchTrainer.Config) -> int | None:
        """Return the steps that one pass roughly takes with the batches of ``config``; None for other data."""
        options = installed.titan_options(config)
        if not (sequences := sequences_in(self._documents, max(1, options.seq_len))):
            return None
        return math.ceil(sequences / max(1, options.step_batch * config.monarch.num_replicas))

    @functools.cached_property
    def _documents(self) -> list[MeasuredDocument]:
        config = self._config
        section = installed.titan_options(config).data.section
        try:
            sources = next((each for dataset, each in local_sources(config) if dataset.section == section), [])
            if not any(source.path for source in sources):
                return []
            inventory = take_inventory(sources)
            listed = ((sources[each.number], each) for each in inventory.manifest if each.number is not None)
            corpora = [Corpus.of(source.path, source.options, each) for source, each in listed if each.entries]
            if not self.is_one_pass:
                tables = (each for each in corpora if not each.files[0].has_tokens and each.holds_ids())
                corpora = [*inventory.chats, *tables]
            if not corpora or (tokenizer := build_tokenizer(config)) is None:
                return []
            with readable(f"{section}.dataset_path"):
                return [document for corpus in corpora for document in measure(corpus, tokenizer)]
        except ConfigError:  # the checks of every command report it, with its file and line
            return []


def has_chosen_limit(original: MonarchTrainer.Config) -> bool:
    """Return whether the steps were chosen for ``torchtitan.model``, as a bound on one pass."""
    options = installed.titan_options(original)
    return not options.data.infinite and options.steps == original.torchtitan.origins.for_model.get(STEPS)


def has_users_length(original: MonarchTrainer.Config, chosen: Collection[str]) -> bool:
    """Return whether the user has set the length, or may have, in a configuration function or in a program.

    Args:
        original: the configuration before it is resolved.
    """
    base = original.torchtitan
    if not base.origins.loaded or user_module(base.module).imported:
        return True
    return SEQ_LEN in map(manual_name, chosen) and SEQ_LEN not in map(manual_name, base.origins.for_model)


def _share_beyond(chats: list[MeasuredDocument], length: int) -> float:
    """Return the share of the chats that are longer than a sequence, or that of their answers' tokens if it is more."""
    longer = [each for each in chats if max(each.lengths) > length]
    rows = sum(each.weight for each in longer) / max(1, sum(each.weight for each in chats))
    tokens, all_tokens = (sum(each.weight * each.answers for each in some) for some in (longer, chats))
    return max(rows, tokens / max(1, all_tokens))


def _require_many_long(chats: list[MeasuredDocument], length: int) -> None:
    """Raise ConfigError if a few long chats would be lost at the usual length, but would leave few steps at theirs."""
    long_chats = sum(each.weight for each in chats if max(each.lengths) > STEP_TOKENS)
    if long_chats < NEGLIGIBLE * sum(each.weight for each in chats):
        rule = "be set if a few chats are far longer than the rest"
        factor = round(length / STEP_TOKENS, 1)
        ways = f"{STEP_TOKENS} skips them, and {length} trains them, in steps of {factor:g} times the size"
        raise ConfigError.must(SEQ_LEN, rule, f"none: {ways}")
