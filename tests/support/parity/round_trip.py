"""A job of plain TorchTitan with its own dataloader and tokenizer classes.

Each rank appends each step's number, batch and loss to ``steps-PID``.
"""

import json
import os
import sysconfig
import zlib
from dataclasses import replace
from pathlib import Path

import torch

from tests.support import titan

LENGTH = 32
STEPS = 60
LAST = {}
STOCK_LOG = getattr(titan.MetricsProcessor, titan.LOG)


def write_inputs(folder):
    """Write texts, and a tokenizer of bytes whose first token only TorchTitan adds."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: number for number, letter in enumerate(letters)}, []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer.add_special_tokens(["<end>", "<begin>"])
    (folder / "assets").mkdir()
    tokenizer.save(str(folder / "assets/tokenizer.json"))
    (folder / "assets/tokenizer_config.json").write_text(json.dumps({"bos_token": "<begin>", "eos_token": "<end>"}))
    words = Path(sysconfig.get_path("stdlib"), "argparse.py").read_text(encoding="utf-8").split()
    rows = (json.dumps({"text": " ".join(words[start : start + 12])}) for start in range(0, len(words), 12))
    (folder / "texts").mkdir()
    (folder / "texts/data.json").write_text("\n".join(rows))


def _note_batch(module, inputs):
    if isinstance(module, torch.nn.Embedding):
        LAST["batch"] = zlib.crc32(repr(inputs[0].tolist()).encode())


def _log(self, step, loss, *arguments, **keywords):
    with open(f"steps-{os.getpid()}", "a", encoding="utf-8") as file:
        print(json.dumps([step, LAST["batch"], float(loss)]), file=file)
    STOCK_LOG(self, step, loss, *arguments, **keywords)


def job():
    family = os.environ["FAMILY"]
    inputs = Path(os.environ["INPUTS"])
    config = titan.debug_config(
        family, seq_len=LENGTH, batch=1, layers=2 if family in ("deepseek_v3", "gpt_oss") else 1
    )
    titan.set_checkpoints(config, interval=20, keep_latest_k=0, last_save_model_only=False)
    if titan.MINOR == 3:
        config.dataloader.dataset_path = str(inputs / "texts")
    else:
        texts = config.dataloader.dataset.dataset
        source = replace(texts.source, load_dataset_kwargs={"data_files": str(inputs / "texts/data.json")})
        config.dataloader.dataset = replace(config.dataloader.dataset, dataset=replace(texts, source=source))
    config.hf_assets_path, config.dump_folder = str(inputs / "assets"), "run"
    config.training.steps = titan.optim(config).lr_scheduler.total_steps = STEPS
    titan.set_option(config, "training.mixed_precision_param", "float32")
    config.metrics.log_freq, config.debug.seed = 1, 0
    torch.nn.modules.module.register_module_forward_pre_hook(_note_batch)
    setattr(titan.MetricsProcessor, titan.LOG, _log)
    return config
