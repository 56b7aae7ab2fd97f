"""Continue a published model with two replicas and two kills, and with the Trainer of ``transformers``.

Both sides get the same batches, optimizer and schedule: a step of the Trainer has one batch of each replica. The text
is the prose of Python's language reference, of which every eighth topic is held out. Needs TorchTitan 0.3, and about
10 minutes on two cores. Each side can run alone: ``make bench-published-model ARGUMENTS=trainer``.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from pydoc_data.topics import topics

import psutil
import torch
import transformers

from monarch_titan import titan
from monarch_titan.control.events import ReplicaFailed
from tests.bench.common import Tables, events
from tests.support.published import reference_logits, titan_logits, titan_model

SEQ_LEN, HELD_OUT_BATCHES = 64, 48

USERS_ENVIRONMENT = dict(os.environ)
"""The variables before this process sets up TorchTitan, which adds some."""


def write_texts(folder: Path) -> None:
    """Write one document per paragraph. A paragraph that several topics share is used once."""
    splits: dict[str, str] = {}
    for index, name in enumerate(sorted(topics)):
        for paragraph in topics[name].split("\n\n"):
            if len(paragraph) > 200 and paragraph[0].isalpha():
                splits.setdefault(" ".join(paragraph.split()), "train" if index % 8 else "held_out")
    for split in ("train", "held_out"):
        texts = [text for text in splits if splits[text] == split]
        random.Random(0).shuffle(texts)
        (folder / f"{split}.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


def batches(config, path: Path, count: int, shards: int) -> list[dict[str, torch.Tensor]]:
    """Return the batches of the run's dataloader as inputs of ``transformers``, with one row per shard."""
    config.dataloader.dataset_path = str(path)
    options = {"tokenizer": config.tokenizer.build(tokenizer_path=config.hf_assets_path), "seq_len": SEQ_LEN}
    loaders = [
        config.dataloader.build(dp_world_size=shards, dp_rank=shard, local_batch_size=1, **options)
        for shard in range(shards)
    ]
    result = []
    for step in itertools.islice(zip(*loaders, strict=True), count):
        labels = torch.cat([labels for _, labels in step])
        tokens, positions = (torch.cat([inputs[name] for inputs, _ in step]) for name in ("input", "positions"))
        result.append({"input_ids": tokens, "position_ids": positions, "labels": labels, "shift_labels": labels})
    return result


def pretrained(folder: Path | str):
    """Load a model without a cache, so that it derives the borders of documents from the positions."""
    return transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, use_cache=False)


@torch.no_grad()
def held_out_loss(folder: Path | str, data: list[dict[str, torch.Tensor]]) -> str:
    return f"{pretrained(folder)(**{name: torch.cat([batch[name] for batch in data]) for name in data[0]}).loss:.4f}"


def run_trainer(folder: Path) -> None:
    source, data, settings = torch.load(folder / "job.pt")
    arguments = transformers.TrainingArguments(
        output_dir=str(folder / "trainer"),
        max_steps=len(data),
        per_device_train_batch_size=1,  # an item is a whole batch
        train_sampling_strategy="sequential",
        remove_unused_columns=False,
        use_cpu=True,
        **settings,
    )
    transformers.Trainer(pretrained(source), arguments, lambda items: dict(items[0]), data).train()


def memory_of(processes: list[psutil.Process]) -> int:
    """Return the proportional memory of processes. Their open memory files count once and whole, mapped or not."""
    mapped, files = 0, {}
    for folder in (Path(f"/proc/{process.pid}") for process in processes):
        with contextlib.suppress(OSError, KeyError):  # the process has ended
            sizes = dict(line.split()[:2] for line in (folder / "smaps_rollup").read_text().splitlines())
            mapped += 1024 * (int(sizes["Pss:"]) - int(sizes["Pss_Shmem:"]))
            for descriptor in (folder / "fd").iterdir():
                with contextlib.suppress(OSError):  # it was closed
                    if os.readlink(descriptor).startswith(("/memfd:", "/dev/shm/")):
                        file = descriptor.stat()
                        files[file.st_dev, file.st_ino] = 512 * file.st_blocks
    return mapped + sum(files.values())


def measured(arguments: list[str], **variables: str) -> tuple[str, str, str]:
    """Run Python, and return the wall time, the CPU time and the peak memory of all its processes."""
    begin, seconds, peak = time.monotonic(), {}, 0
    environment = USERS_ENVIRONMENT | variables
    with psutil.Popen([sys.executable, *arguments], env=environment, stdin=subprocess.DEVNULL, stdout=2) as top:
        while top.poll() is None:
            processes = [top, *top.children(recursive=True)]
            for process in processes:
                with contextlib.suppress(psutil.Error):
                    seconds[process.pid] = sum(process.cpu_times()[:2])
            peak = max(peak, memory_of(processes))
            time.sleep(1)
    assert top.returncode == 0, arguments
    return f"{time.monotonic() - begin:.0f} s", f"{sum(seconds.values()):.0f} s", f"{peak / 2**30:.1f} GiB"


def compare(options: argparse.Namespace, folder: Path) -> None:
    titan.install_cpu_device()
    from monarch_titan.config.loader import find, load_given

    write_texts(folder)
    steps, run = options.steps, folder / "run"
    kills = [f"SIGKILL replica 1 rank 0 at step {steps * percent // 100}" for percent in (25, 65)]
    overrides = [
        *(f"torchtitan.model={options.model}", f"dataloader.dataset_path={folder}/train.jsonl", f"dump_folder={run}"),
        *(f"training.steps={steps}", f"training.seq_len={SEQ_LEN}", "training.local_batch_size=1"),
        *("monarch.num_replicas=2", f"monarch.faults.schedule={kills}"),
        *options.set,
    ]
    config = load_given(find(None, overrides)).config
    source, held_out = config.hf_assets_path, batches(config, folder / "held_out.jsonl", HELD_OUT_BATCHES, 1)
    titan.fetch_published(config)

    def difference(model: Path | str, checkpoint: Path | None = None) -> str:
        tokens = held_out[0]["input_ids"][0]
        ours = titan_logits(titan_model(config, checkpoint), tokens)
        return f"{(ours - reference_logits(Path(model), tokens)).abs().max():.1e}"

    tables = Tables(__spec__.name)
    tables.begin("", "held-out loss", "wall time", "CPU time", "peak memory", "largest difference of logits")
    if "before" in options.sides:
        tables.row("published model", held_out_loss(source, held_out), "", "", "", difference(source))
    if "replicas" in options.sides:
        cost = measured(["-m", "monarch_titan", "train", *overrides])
        model, checkpoint = (run / "replica_0" / name / f"step-{steps}" for name in ("model", "checkpoint"))
        name = f"2 replicas, {len(events(run, ReplicaFailed))} failures"
        tables.row(name, held_out_loss(model, held_out), *cost, difference(model, checkpoint))
    if "trainer" in options.sides:
        adam = config.optimizer.param_groups[0].optimizer_kwargs
        settings = {"learning_rate": adam["lr"], "adam_beta2": adam["betas"][1], "weight_decay": adam["weight_decay"]}
        settings |= {"warmup_steps": config.lr_scheduler.warmup_steps, "max_grad_norm": config.training.max_norm}
        torch.save((source, batches(config, folder / "train.jsonl", steps, 2), settings), folder / "job.pt")
        cost = measured(["-m", __spec__.name, "--job", str(folder)], OMP_NUM_THREADS=str(options.threads))
        loss = held_out_loss(folder / "trainer" / f"checkpoint-{steps}", held_out)
        tables.row(f"Trainer of transformers, threads: {options.threads}", loss, *cost, "")


def main() -> None:
    parser, sides = argparse.ArgumentParser(description=__doc__), ["before", "replicas", "trainer"]
    parser.add_argument("sides", nargs="*", default=sides, help=f"any of {', '.join(sides)} (default: all)")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--threads", type=int, default=2, help="threads of the Trainer; each replica has one")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="option of the run")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="empty folder in which the runs are kept")
    parser.add_argument("--job", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.job:
        run_trainer(options.job)
        return
    with tempfile.TemporaryDirectory() as folder:
        compare(options, (options.keep or Path(folder)).absolute())


if __name__ == "__main__":
    main()
