"""How checkpoints grow with the replicas, and an export with the layers: ``make bench-storage``.

The replicas are threads with the real writers of one rank each. The controller's figures are those of choosing the
step, reading its positions and sending them. An export is the real command, after one step of a Llama with 12.8 million
weights in each layer.
"""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.bench.common import Tables
from tests.support import ROOT
from tests.support.many_replicas import measure

RANKS = 128
"""Of each replica in a job of 16,384 GPUs."""

RUN = """
hf_assets_path = "byte_tokenizer"
torchtitan = {{ module = "tests.bench.storage", config = "llama_{layers}" }}
training = {{ steps = 1, seq_len = 8, local_batch_size = 1, mixed_precision_param = "float32" }}
dataloader = {{ dataset = "local_text", dataset_path = "{text}" }}
checkpoint = {{ enable = true, last_save_model_only = false }}
monarch = {{ num_replicas = 1, procs_per_host = 1, recovery.copy_interval = 0 }}
"""


def _llama(layers):
    from torchtitan.models import llama3
    from torchtitan.models.llama3.config_registry import llama3_debugmodel

    config = llama3_debugmodel()
    model = config.model_spec.model
    model.dim = model.tok_embeddings.embedding_dim = model.norm.normalized_shape = model.lm_head.in_features = 1024
    rope = llama3.ComplexRoPE.Config(dim=64, max_seq_len=64, theta=500000, scaling="none")
    sizes = {"n_layers": layers, "dim": 1024, "n_heads": 16, "hidden_dim": 2816}
    model.layers = llama3._build_llama3_layers(fuse_qkv=True, rope=rope, attn_backend="flex", **sizes)
    return config


llama_4 = functools.partial(_llama, 4)
llama_40 = functools.partial(_llama, 40)


def peak_megabytes(*arguments):
    """Run a command, and return the most resident memory that it had."""
    command = [sys.executable, "-m", "monarch_titan", *map(str, arguments)]
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    assert status == 0, command
    return usage.ru_maxrss // 1000


def main():
    tables = Tables(__spec__.name)
    with tempfile.TemporaryDirectory() as scratch:
        tables.begin("replicas", "names", "stat calls", "bytes of memory", "bytes read", title="For each rank")
        for replicas in (8, 80, 128):
            costs = measure(Path(scratch, str(replicas)), replicas)
            tables.row(replicas, *costs.values())
        tables.row(f"128 of {RANKS} ranks", *(RANKS * each for each in costs.values()))
        tables.begin("layers", "MB of weights", "MB of memory", title="export")
        for layers in (4, 40):
            run = Path(scratch, f"run_{layers}")
            run.with_suffix(".toml").write_text(RUN.format(layers=layers, text=ROOT / "README.md"), encoding="utf-8")
            peak_megabytes("train", run.with_suffix(".toml"), f"dump_folder={run}")
            memory = peak_megabytes("export", run, "-o", run / "out")
            tables.row(layers, sum(path.stat().st_size for path in run.glob("out/*.safetensors")) // 10**6, memory)


if __name__ == "__main__":
    main()
