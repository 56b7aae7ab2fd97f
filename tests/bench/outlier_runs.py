"""The texts and the runs of ``make bench-outliers`` and ``make bench-loss-published``."""

from __future__ import annotations

import contextlib
import json
import random
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from monarch_titan.control.events import Validation
from tests.bench.loss_tasks import TASKS
from tests.support.runs import warm
from tests.support.runs.harness import TrainingRun

LENGTH = 63
"""With its begin token, each document fills one sample."""

CONFIG = """
torchtitan = {module = "tests.bench.outlier_models", config = "llama3"}
training = {steps = 300, seq_len = 64, local_batch_size = 4, mixed_precision_param = "float32"}
optimizer.param_groups.0.optimizer_kwargs.lr = 3e-3
lr_scheduler.warmup_steps = 20
activation_checkpoint.mode = "none"
metrics.log_freq = 20
monarch = {num_replicas = 2, procs_per_host = 1}
loss.num_chunks = 1
"""


def documents(task, count):
    """Return training and validation texts: English for the task ``llama``, and C++ for ``qwen3``."""
    return [[bytes(row[:LENGTH].tolist()).decode() for row in rows] for rows in TASKS[task].data(count, 0)]


def garbage(number):
    return "".join(map(chr, random.Random(number).choices(range(33, 127), k=LENGTH)))


def write(path, texts):
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts), encoding="utf-8")
    return path


@contextlib.contextmanager
def workplace(parallel):
    """Yield a folder, and a pool for runs that start warm."""
    warm.start()
    try:
        with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(parallel) as pool:
            Path(folder, "run.toml").write_text(CONFIG, encoding="utf-8")
            yield Path(folder), pool
    finally:
        warm.stop()


def train(folder, *options, config=None):
    """Train to the end in a subfolder of the workplace, and return the run."""
    folder.mkdir(exist_ok=True)
    with TrainingRun(folder, *options, config=config or folder.with_name("run.toml")) as run:
        assert run.finish(3600) in (0, 1), run.terminal()
    return run


def final_loss(run, step):
    """Return the validation loss at a step, over the shares of all replicas."""
    parts = [each for each in run.events(Validation) if each.step == step]
    return sum(each.loss * each.loss_tokens for each in parts) / sum(each.loss_tokens for each in parts)
