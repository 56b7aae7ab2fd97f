"""Small models of TorchTitan 0.4 for tests with real processes, and a user's own trainer."""

from __future__ import annotations

import zlib
from dataclasses import dataclass, replace

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import ConcatThenSplitPackingConfig, GrainDataLoader
from torchtitan.components.data.sources import HuggingFaceStreamingSource
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.components.optim import EMA
from torchtitan.models.llama3.flavors import _build_llama3_layers
from torchtitan.training_engine import TrainingEngine
from torchtitan_recipes.tests.models.deepseek_v3 import deepseek_v3_debugmodel
from torchtitan_recipes.tests.models.gpt_oss import gpt_oss_debugmodel
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

from monarch_titan import MonarchTrainer
from monarch_titan.titan import moves
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.training.tensors import local
from tests.support.in_trainers.faulty import FaultyDataLoader

DIM, WORDS, HEADS = 32, 264, 2


def llama3():
    """One narrow layer, with a dataloader that records its batches."""
    return replace(_llama3(1, "varlen"), dataloader=FaultyDataLoader.Config())


def llama3_deeper():
    """Layers for a pipeline, and attention for context parallelism."""
    return _llama3(4, "flex")


def llama3_two_layers():
    """``llama3`` for a pipeline."""
    return replace(_llama3(2, "flex"), dataloader=FaultyDataLoader.Config())


def deepseek_v3():
    """A dense layer and one of experts."""
    return _offline(deepseek_v3_debugmodel(seq_len=32), layers=2)


def gpt_oss():
    """One layer with a sliding window and sinks."""
    return _offline(gpt_oss_debugmodel(seq_len=32), layers=1)


class OwnEngine(TrainingEngine):
    """Counts its updates, in the way of 0.4."""

    updates = 0

    def optim_step(self):
        self.updates += 1
        return super().optim_step()

    def state_dict(self):
        return super().state_dict() | {"updates": self.updates}

    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict)
        self.updates = state_dict["updates"]


class OwnTrainer(MonarchTrainer):
    """Sums the numbers of its steps, in the way of 0.3, and logs all state that healing must copy."""

    @dataclass(kw_only=True, slots=True)
    class Config(MonarchTrainer.Config):
        enough: int = 10**9

    engine_cls = OwnEngine
    total = batch = 0

    def microbatch_generator(self, data_iterable):
        for batch in super().microbatch_generator(data_iterable):
            self.batch = zlib.crc32(batch.labels.numpy())
            yield batch

    def train_step(self, data_iterator):
        self.total += self.step
        super().train_step(data_iterator)
        average = sum(local(each).sum() for name, each in self.engine.optim.ema.state_dict().items() if "decay" in name)
        self.log(total=self.total, updates=self.engine.updates, batch=self.batch, average=float(average))

    def should_continue_training(self):
        return super().should_continue_training() and self.step < self.config.enough

    def state_dict(self):
        return super().state_dict() | {"total": self.total}

    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict)
        self.total = state_dict["total"]


class MixedPrecision(MonarchTrainer):
    """Computes in bfloat16 on a CPU too, so that TorchTitan 0.5 stores frozen weights in it."""

    @dataclass(kw_only=True, slots=True)
    class Config(MonarchTrainer.Config):
        pass

    class Engine(TrainingEngine):
        def __init__(self, config, **arguments):
            moves.write(config, "training.mixed_precision_param", "bfloat16")
            super().__init__(config, **arguments)

    engine_cls = Engine


def mixed_precision():
    return MixedPrecision.Config.based_on(llama3())


def grain_loader(file="texts.jsonl"):
    """TorchTitan's own pipeline over a local file: streamed, shuffled, packed and prefetched."""
    source = HuggingFaceStreamingSource.Config(path="json", split="train", load_dataset_kwargs={"data_files": file})
    packed = ConcatThenSplitPackingConfig(dataset=replace(DATASETS["c4"], source=source))
    return GrainDataLoader.Config(dataset=packed, streaming_shuffle_buffer_size=7)


def own_trainer():
    """``OwnTrainer`` with a moving average of the weights and Grain's dataloader."""
    config = OwnTrainer.Config.based_on(_llama3(1, "varlen"), dataloader=grain_loader())
    config.optim.ema = EMA.Config(decays=[0.99])
    return config


def _llama3(layers, attention):
    config = _offline(llama3_debugmodel(seq_len=32, attn_backend=attention), layers)
    model = config.model
    rope = replace(model.layers[0].attention.rope, dim=DIM // HEADS)
    model.layers = _build_llama3_layers(
        n_layers=layers, dim=DIM, n_heads=HEADS, hidden_dim=2 * DIM, rope=rope, attn_backend=attention, enable_sp=True
    )
    model.dim = model.tok_embeddings.embedding_dim = model.norm.normalized_shape = model.lm_head.in_features = DIM
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = WORDS
    config.loss = replace(config.loss.loss_fn, global_vocab_size=WORDS)
    return config


def _offline(config, layers):
    config.model.layers = config.model.layers[:layers]
    moves.write(config, "model.local_compile_regions", [])
    config.training.num_tokens_per_microbatch_per_dp_rank = config.model.max_context_length
    config.dataloader, config.validator = LocalTextDataLoader.Config(), None
    config.tokenizer, config.hf_assets_path = ByteTokenizer.Config(), "byte_tokenizer"
    config.checkpointer = CheckpointManager.Config()
    return config
