"""The models and texts of ``make bench-loss``. The texts come from installed packages, and a token is a character."""

from __future__ import annotations

import dataclasses
import functools
import importlib.resources
import re

import torch
import transformers

SEQUENCE, HEAD, VOCABULARY = 64, 32, 128
HELD_OUT = 1024
"""Samples of the validation."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Task:
    """A model and its text, which consists of the distinct matches of ``line`` in the ``files`` of ``packages``."""

    architecture: str
    width: int
    layers: int
    inner_lr: float
    """Tuned for AdamW that averages gradients in every step."""
    packages: tuple[str, ...]
    files: str
    line: bytes

    def model(self, seed):
        heads = self.width // HEAD
        config = transformers.AutoConfig.for_model(
            self.architecture,
            vocab_size=VOCABULARY,
            hidden_size=self.width,
            intermediate_size=3 * self.width,
            num_hidden_layers=self.layers,
            num_attention_heads=heads,
            num_key_value_heads=heads,
            head_dim=HEAD,
        )
        torch.manual_seed(seed)
        model = transformers.AutoModelForCausalLM.from_config(config, attn_implementation="eager")
        # TorchTitan's scales for the first and the last layer
        torch.nn.init.normal_(model.get_input_embeddings().weight)
        torch.nn.init.normal_(model.get_output_embeddings().weight, std=self.width**-0.5)
        return model

    @functools.cached_property
    def _samples(self):
        files = [file for name in self.packages for file in sorted(importlib.resources.files(name).rglob(self.files))]
        lines = dict.fromkeys(line for file in files for line in re.findall(self.line, file.read_bytes(), re.MULTILINE))
        return torch.frombuffer(bytearray(b" ".join(lines)), dtype=torch.uint8).unfold(0, SEQUENCE + 1, SEQUENCE)

    def data(self, count, seed):
        """Return ``count`` distinct training samples in a random order, and the validation samples."""
        held_out = torch.arange(len(self._samples)) // 32 % 32 == 0  # whole passages, because neighbours are alike
        return _choose(self._samples[~held_out], count, seed), _choose(self._samples[held_out], HELD_OUT, 0)


def _choose(samples, count, seed):
    assert len(samples) >= count, "the text is too short to be read only once"
    return samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(seed))[:count]].long()


TASKS = {
    # 0.12 million parameters, on the English of comments and docstrings
    "llama": Task(
        architecture="llama",
        width=64,
        layers=2,
        inner_lr=16e-3,
        packages=("torch", "sympy"),
        files="*.py",
        line=rb"^[ #]*((?:[A-Za-z'-]+[,.:;]? ){5,}[ -~]*)$",
    ),
    # 1 million parameters, on C++ without comments
    "qwen3": Task(
        architecture="qwen3",
        width=192,
        layers=2,
        inner_lr=8e-3,
        packages=("torch",),
        files="*.h",
        line=rb"^ +([A-Za-z][ -~]{,100}[;{(,])$",
    ),
}
# 7 million parameters, for short trainings. Its rate is not tuned.
TASKS["wide"] = dataclasses.replace(TASKS["qwen3"], width=512, inner_lr=1.5e-3)
