"""``tests/integration/tiny.py`` for TorchTitan 0.4: the model of the released runs."""

from __future__ import annotations

from dataclasses import dataclass

from torchtitan.models.common.rope import ComplexRoPE
from torchtitan.models.llama3.flavors import _build_llama3_layers

from monarch_titan import MonarchTrainer
from monarch_titan.config_registry import llama3_debug_diloco


def llama3(hidden_dim=16):
    """One layer, eight numbers wide."""
    config = llama3_debug_diloco()
    config.torchtitan.module, config.torchtitan.config = __name__, "llama3"
    model = config.model
    rope = ComplexRoPE.Config(dim=4, max_context_length=model.max_context_length)
    model.layers = _build_llama3_layers(
        n_layers=1, dim=8, n_heads=2, hidden_dim=hidden_dim, rope=rope, attn_backend="flex", enable_sp=True
    )
    model.dim = model.tok_embeddings.embedding_dim = model.norm.normalized_shape = model.lm_head.in_features = 8
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = 264
    return config


def wider():
    """A model that the released runs do not fit."""
    return llama3(hidden_dim=24)


class NotingBatches(MonarchTrainer):
    """Writes the text of each batch to the replica's file ``batches``, with ``^`` for the start of a document."""

    @dataclass(kw_only=True, slots=True)
    class Config(MonarchTrainer.Config):
        pass

    def microbatch_generator(self, data_iterable):
        for batch in super().microbatch_generator(data_iterable):
            with open(f"{self.config.dump_folder}/batches", "a", encoding="utf-8") as file:
                print("".join(chr(token) if token < 256 else "^" for token in batch.input.tolist()), file=file)
            yield batch


def noting_batches():
    return NotingBatches.Config.based_on(llama3())
