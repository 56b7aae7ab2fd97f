"""Trainers with an engine of their own, and Grain's dataloader. TorchTitan 0.3 has neither."""

from __future__ import annotations

import zlib
from dataclasses import dataclass, replace

from torchtitan.components.data import ConcatThenSplitPackingConfig, GrainDataLoader
from torchtitan.components.data.sources import HuggingFaceStreamingSource
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.components.optim import EMA
from torchtitan.training_engine import TrainingEngine

from monarch_titan import MonarchTrainer
from monarch_titan.options.sections import Base
from monarch_titan.rank.tensors import local
from tests.integration import tiny
from tests.support.runs import small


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


def grain_loader(file="texts.jsonl"):
    """TorchTitan's own pipeline over a local file: streamed, shuffled, packed and prefetched."""
    source = HuggingFaceStreamingSource.Config(path="json", split="train", load_dataset_kwargs={"data_files": file})
    packed = ConcatThenSplitPackingConfig(dataset=replace(DATASETS["c4"], source=source))
    return GrainDataLoader.Config(dataset=packed, streaming_shuffle_buffer_size=7)


def own_trainer():
    """``OwnTrainer`` with a moving average of the weights and Grain's dataloader."""
    config = OwnTrainer.Config.based_on(small.llama3(), dataloader=grain_loader())
    config.torchtitan = Base(module=__name__, config="own_trainer")
    config.optim.ema = EMA.Config(decays=[0.99])
    return config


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
    return NotingBatches.Config.based_on(tiny.llama3())
