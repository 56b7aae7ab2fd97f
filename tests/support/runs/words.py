"""A small Llama whose weights show how often each word of its data was trained, and such data.

Each word occurs once. The optimizer moves all elements in the row of an input by the same distance, in the direction of
their gradients. Averages and outer steps keep these distances equal. A second training gives sums and differences.
"""

import json
import os
import signal
import time
from pathlib import Path

import torch
from tokenizers import Tokenizer, models, pre_tokenizers

import monarch_titan as mt
from monarch_titan.titan.text_loader import LocalTextDataLoader
from tests.support import titan
from tests.support.runs import small

SPECIAL = ["<unk>", "<end>", "<user>", "<assistant>"]
VOCABULARY = 1024
TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}> {{ m.content }} <end> {% endfor %}"
    "{% if add_generation_prompt %}<assistant> {% endif %}"
)
OPTIONS = (f"torchtitan.module={__name__}", "torchtitan.config=llama3", "hf_assets_path=words")


def llama3():
    return _showing_words(small.llama3())


def _showing_words(config):
    with_local_text(config)
    model = titan.model_of(config)
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = VOCABULARY
    config.loss.loss_fn.global_vocab_size = VOCABULARY
    model.tok_embeddings.param_init = {"weight": torch.nn.init.ones_}
    signs = {"lr": 1e-3, "betas": (0.0, 0.0), "eps": 1e-20, "weight_decay": 0.0}
    titan.optim(config).optimizer = titan.optimizers((".*", "AdamW", signs))
    return config


def deepseek_v3():
    return with_local_text(small.deepseek_v3())


def with_local_text(config):
    config.dataloader = LocalTextDataLoader.Config(infinite=False)
    return config


def write_tokenizer(folder):
    ids = {word: number for number, word in enumerate([*SPECIAL, *map(str, range(len(SPECIAL), VOCABULARY))])}
    tokenizer = Tokenizer(models.WordLevel(ids, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(SPECIAL)
    folder.mkdir()
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<end>", "chat_template": TEMPLATE}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))


def write_data(path, lengths, *, chats):
    """Write a text or an answer of each length, and return the ids of all their words."""
    words = iter(range(len(SPECIAL), VOCABULARY))
    texts = [" ".join(str(next(words)) for _ in range(length)) for length in lengths]
    question = {"role": "user", "content": "<unk>"}
    rows = [
        {"messages": [question, {"role": "assistant", "content": text}]} if chats else {"text": text} for text in texts
    ]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return list(range(len(SPECIAL), next(words)))


def trained_words(embedding):
    """Return the words that were trained once, and those that were trained more often."""
    distances = (embedding[len(SPECIAL) :] - 1).abs()
    moved = distances.amax(1) > 0
    is_even = distances.amin(1) > 0.9 * distances.amax(1)
    ids = torch.arange(len(SPECIAL), VOCABULARY)
    return ids[moved & is_even].tolist(), ids[moved & ~is_even].tolist()


class Kill(mt.Callback):
    """Kills the last rank of replica 0 after a step, once."""

    def __init__(self, step):
        self.step = step

    def on_step(self):
        context = self.trainer.context
        is_last_rank = context.rank == torch.distributed.get_world_size() - 1
        if self.trainer.step == self.step and context.replica == 0 and is_last_rank and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)


class Pace(mt.Callback):
    """Slows the steps down until a file ``hurry`` exists. With a file ``fail_N``, a replica of N ranks fails."""

    def on_begin(self):
        if Path(f"fail_{torch.distributed.get_world_size()}").exists():
            raise torch.OutOfMemoryError("CUDA out of memory")

    def on_log(self, metrics):
        time.sleep(0 if Path("hurry").exists() else 1.5)
