"""The job of both sides, as a module for TorchTitan. It imports this package only on the stand-in."""

import json
import os
import random
from pathlib import Path

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from torchtitan.components.checkpointer.dcp import CheckpointManager
from torchtitan.components.data import ConcatThenSplitPackingConfig
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.models.llama3 import build_model_config
from torchtitan.observability.profiler import Profiler
from torchtitan_recipes.models.llama3 import llama3_8b

IS_STAND_IN = "STAND_IN_GPUS" in os.environ
SAVE_EVERY = 30


def llama():
    """The published job of Llama 8B with the 1B model, whose state is that of one of the 8B's 8 ranks.

    Its default attention needs FlashAttention 3 on Hopper, which no wheel of torch has.
    """
    flavor, tokens, batches = ("debugmodel", 32, 1) if IS_STAND_IN else ("1B", 8192, 4)
    config = llama3_8b(seq_len=tokens)
    config.model = build_model_config(flavor, seq_len=tokens, parallelism=config.parallelism, attn_backend="flex")
    config.training.num_tokens_per_train_step = batches * tokens
    config.hf_assets_path = "tokenizer"
    config.dataloader.dataset = ConcatThenSplitPackingConfig(dataset=DATASETS["c4_test"])
    config.profiler = Profiler.Config()
    config.metrics.enable_tensorboard = False
    config.metrics.log_freq = 1
    config.debug.seed = 0
    config.optim.lr_scheduler.warmup_steps = 20
    config.checkpointer = CheckpointManager.Config(interval=SAVE_EVERY, async_mode="async_with_pinned_mem")
    config.dump_folder = "torchrun"
    if IS_STAND_IN:
        from monarch_titan.titan.v4 import cpu
        from tests.support.in_trainers.gpu_models import attend_as_on_cpus

        attend_as_on_cpus()
        cpu.install_kernels()
        config.model.layers = config.model.layers[:1]
        config.model.local_compile_regions = []
        config.training.disable_cuda_graphs = True
    return config


def write_inputs(folder):
    """Write torch's Python sources as the data set ``c4_test``, and a tokenizer that is trained on a part of them."""
    texts = [path.read_text(encoding="utf-8") for path in sorted(Path(torch.__file__).parent.rglob("*.py"))]
    documents = [text[start : start + 12_000] for text in texts for start in range(0, len(text) - 2000, 12_000)]
    random.Random(0).shuffle(documents)
    (data := folder / "tests/assets/c4_test/data.json").parent.mkdir(parents=True)
    data.write_text("".join(json.dumps({"text": each}) + "\n" for each in documents), encoding="utf-8")
    special = {"bos_token": "<|begin|>", "eos_token": "<|end|>"}
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=2000 if IS_STAND_IN else 32_000,
        special_tokens=[*special.values()],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(documents[:500], trainer)
    (folder / "tokenizer").mkdir()
    tokenizer.save(str(folder / "tokenizer/tokenizer.json"))
    (folder / "tokenizer/tokenizer_config.json").write_text(json.dumps(special), encoding="utf-8")
