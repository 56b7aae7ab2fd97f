"""Train a GPU recipe with smaller sizes on this host: ``python -m tests.simulators.instinct.reduced RECIPE OPTION...``.

The model is the recipe's own, with its kind of attention, its head sizes and its routing. With torchrun's variables,
TorchTitan's trainer trains it alone.
"""

import sys
import sysconfig
from dataclasses import fields, is_dataclass

from monarch_titan.cli import trial
from monarch_titan.config.loader import load
from monarch_titan.titan import installed
from monarch_titan.titan.compat import install_cpu_device

WIDTH = 128
WORDS = 384
HEADS = 4
KEY_HEADS = 2
EXPERTS = 32

SIZES = {
    **dict.fromkeys(("dim", "embedding_dim", "hidden_dim", "normalized_shape", "q_lora_rank", "kv_lora_rank"), WIDTH),
    **dict.fromkeys(("in_features", "out_features"), WIDTH),
    **dict.fromkeys(("vocab_size", "num_embeddings", "global_vocab_size"), WORDS),
    **dict.fromkeys(("num_experts", "group_size"), EXPERTS),
    "n_heads": HEADS,
    "n_kv_heads": KEY_HEADS,
}
"""Field of a configuration -> its largest value."""

ONE_HOST = (
    *("cluster=local", "data=local_text", "hf_assets_path=byte_tokenizer", "debug.seed=0", "metrics.log_freq=1"),
    f"dataloader.dataset_path='{sysconfig.get_path('stdlib')}/*.py'",
    *("monarch.num_replicas=2", "monarch.hosts_per_replica=1", "monarch.procs_per_host=2"),
    *("training.seq_len=128", "training.local_batch_size=1", "lr_scheduler.warmup_steps=2"),
)


def reduced(recipe, *options):
    """Return a recipe's configuration with three of its layers, on replicas of two ranks."""
    shipped = load(recipe).parallelism
    degrees = ("expert_parallel_degree", "tensor_parallel_degree")
    layout = [f"parallelism.{name}=2" for name in degrees if getattr(shipped, name) > 2]
    config = load(recipe, *ONE_HOST, *layout, *options)
    model = installed.titan_options(config).model
    model.layers = [model.layers[0], *model.layers[-2:]]  # equal layers must share their graph
    _limit_sizes([model, config.loss])
    model.lm_head.out_features = WORDS
    for layer in model.layers:
        _fit_projections(layer.attention)
    return config


def _limit_sizes(part):
    if isinstance(part, list):
        for each in part:
            _limit_sizes(each)
    elif is_dataclass(part) and not isinstance(part, type):
        for field in fields(part):
            value = getattr(part, field.name)
            if field.name in SIZES and isinstance(value, int):
                setattr(part, field.name, min(value, SIZES[field.name]))
            else:
                _limit_sizes(value)
        if hasattr(part, "gate"):  # a router
            part.gate.out_features = EXPERTS


def _fit_projections(attention):
    if hasattr(attention, "kv_lora_rank"):
        query = attention.wq_b if attention.q_lora_rank else attention.wq
        query.out_features = HEADS * (attention.qk_nope_head_dim + attention.qk_rope_head_dim)
        attention.wkv_a.out_features = WIDTH + attention.qk_rope_head_dim
        latent = attention if installed.version() == "v3" else attention.inner_attention
        latent.wkv_b.out_features = HEADS * (attention.qk_nope_head_dim + attention.v_head_dim)
        attention.wo.in_features = HEADS * attention.v_head_dim
    else:
        attention.head_dim = attention.qkv_linear.head_dim
        attention.qkv_linear.wqkv.out_features = (HEADS + 2 * KEY_HEADS) * attention.head_dim
        attention.qkv_linear.wqkv.param_init = attention.wo.param_init  # its own is bound to the number of heads
        attention.wo.in_features = HEADS * attention.head_dim


if __name__ == "__main__":
    install_cpu_device()
    trial.train_here(reduced(*sys.argv[1:]))
