"""The dataloader of the dataset ``local_text`` for TorchTitan 0.3."""

from __future__ import annotations

import pickle
from dataclasses import dataclass, field
from typing import Any

import torch
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.components.tokenizer import BaseTokenizer

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.reader_keys import require_readers
from monarch_titan.data.decompression import UTF_8
from monarch_titan.data.reading.packing import Sample
from monarch_titan.options.data import DType, Source
from monarch_titan.titan.text.local_text import WithManifest, open_texts, reopened


class LocalTextDataLoader(ParallelAwareDataloader):
    """Batches of packed text from local files, for TorchTitan's trainer and validator.

    Yields ``({"input", "positions"}, labels)``, each an int64 tensor of shape ``[local_batch_size, seq_len]``.

    Raises:
        ConfigError: a ValueError, when ``dataset_path`` cannot be read.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(ParallelAwareDataloader.Config, WithManifest):
        dataset: str = "local_text"
        """Always ``local_text``. ``dataset_path`` is a file, a folder or a pattern, with text, JSON Lines, Parquet
        or token files. It defaults to the sources of Python's standard library."""

        sources: list[Source] = field(default_factory=list)
        """Several paths with weights, instead of ``dataset_path``. In a file: ``[[data.sources]]``."""

        encoding: str = UTF_8
        """Encoding of text and ``.jsonl`` files that have no byte order mark, such as ``cp1252``."""

        text_field: str | None = None
        """Field of JSON objects, or column of tables, that holds the text, the chat or the tokens. By default,
        ``input_ids`` in a table, else ``text`` or the fields of a chat."""

        shuffle: bool = True
        """Shuffle each new source by ``debug.seed``. Otherwise, and in validation, keep the order of its files."""

        dtype: DType | None = None
        """Type of the ids in token files that have neither a header nor an index."""

        _manifest: str | None = None
        _place: tuple[str, int] = ("dataloader", 0)

        infinite: bool = True
        """Begin again after all documents have been read."""

    stays_at_end = False
    """Whether the position after the last batch is the end of the data, and not the start of the next epoch."""

    def __init__(
        self,
        config: Config,
        *,
        dp_world_size: int,
        dp_rank: int,
        tokenizer: BaseTokenizer,
        seq_len: int,
        local_batch_size: int,
        snapshot_every_n_steps: int | None = 1,
        **kwargs,
    ) -> None:
        self.texts = open_texts(config, tokenizer, seq_len, dp_rank, dp_world_size, infinite=config.infinite)
        super().__init__(
            self.texts,
            dp_rank=dp_rank,
            dp_world_size=dp_world_size,
            batch_size=local_batch_size,
            num_workers=config.num_workers,
            persistent_workers=config.persistent_workers,
            pin_memory=config.pin_memory,
            prefetch_factor=config.prefetch_factor,
            snapshot_every_n_steps=snapshot_every_n_steps,
        )

    def can_fill(self, batch: object) -> bool:
        """Return whether a subclass's batch has only the parts that ``filled`` knows."""
        match batch:
            case [dict() as inputs, torch.Tensor()]:
                return inputs.keys() == {"input", "positions"}
        return False

    def filled(self, batch: Sample | None) -> tuple[Sample, int]:
        """Pad a batch, or none, to the full size. Also returns the tokens that its data lacks."""
        assert self.batch_size is not None
        full = self.texts.filled(batch, self.batch_size)
        return full, self.texts.padding_in(full)

    def state_dict(self) -> dict[str, Any]:
        """Return the position of the next batch."""
        state = super().state_dict()
        own = f"dp_rank_{self.dp_rank}"
        if self.stays_at_end:
            state[own] = pickle.dumps(upstream.as_unfinished(pickle.loads(state[own])))
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Make the next iterator start at a position. Raises RuntimeError if it is another reader's."""
        if state_dict:
            require_readers(state_dict, {self.dp_rank})
            own = f"dp_rank_{self.dp_rank}"
            state_dict = state_dict | {own: pickle.dumps(reopened(pickle.loads(state_dict[own]), self.texts))}
        super().load_state_dict(state_dict)
