"""A tokenizer that needs no files: one token per byte.

Ids 0 to 255 are the UTF-8 bytes of the text, 256 is BOS and 257 is EOS. It needs no download, but sequences are about
four times as long as with a trained vocabulary.

llama.cpp loads an export with this tokenizer, but splits spaces differently, so it must be given ids.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from torchtitan.components.tokenizer import BaseTokenizer

NUM_BYTES = 256


class ByteTokenizer(BaseTokenizer):
    """Bytes as tokens, with the interface of TorchTitan's tokenizers.

    Args:
        config: has no fields.
        tokenizer_path: ignored. TorchTitan passes its ``hf_assets_path`` to every tokenizer; nothing is read from it.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        pass

    def __init__(self, config: Config | None = None, *, tokenizer_path: str | None = None) -> None:
        super().__init__()
        self.bos_id = NUM_BYTES
        self.eos_id = NUM_BYTES + 1

    def encode(self, text: str, add_bos: bool = True, add_eos: bool = True) -> list[int]:
        """Return the bytes of a text as token ids, by default between BOS and EOS."""
        # "surrogatepass" also encodes half of a surrogate pair, which Python strings can hold.
        ids = list(text.encode("utf-8", errors="surrogatepass"))
        assert self.eos_id is not None  # TorchTitan allows tokenizers without one
        return ([self.bos_id] if add_bos else []) + ids + ([self.eos_id] if add_eos else [])

    def decode(self, ids: Iterable[int]) -> str:
        """Return the text of token ids. ``decode(encode(text)) == text`` holds for every string.

        Ids above 255 are dropped: BOS, EOS and the extra ids of a model with a larger vocabulary. Invalid UTF-8, as at
        the start of a sample that begins inside a character, becomes U+FFFD.
        """
        content = bytes(token for token in ids if token < NUM_BYTES)
        try:
            return content.decode("utf-8", errors="surrogatepass")
        except UnicodeDecodeError:
            return content.decode("utf-8", errors="replace")

    def get_vocab_size(self) -> int:
        """Return 258: the bytes, BOS and EOS."""
        return NUM_BYTES + 2
