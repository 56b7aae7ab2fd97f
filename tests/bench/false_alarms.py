"""Healthy runs, in which the guard against outliers must find nothing: ``make bench-false-alarms``.

The settings of ``held_out`` were first run after the rule was fixed. After a change of the rule, add new ones.
"""

from __future__ import annotations

import argparse
import json
import re

from monarch_titan.control.events import OuterStep, OutlierFound, ReplicaFailed
from tests.bench.common import Tables
from tests.bench.outlier_runs import documents, train, workplace, write

LR, WINDOW = "optimizer.param_groups.0.optimizer_kwargs.lr", "fault_tolerance.sync_steps"
SYNCHRONOUS, SMALL = "fault_tolerance.semi_sync_method=none", "torchtitan.module=tests.support.runs.small"
PUBLISHED = "smollm2_135m"


def used_for_the_rule(data):
    return {
        "the default window": f"training.steps=1000 {data['prose']}",
        "long warm-up, decay to 0": f"training.steps=1000 lr_scheduler.warmup_steps=500 {WINDOW}=4 {data['prose']}",
        "whole source files, one sample a step": f"training.steps=1400 training.local_batch_size=1 {WINDOW}=2",
        "one replica, source files": f"training.steps=2000 monarch.num_replicas=1 {WINDOW}=5",
        "synchronous, source files": f"training.steps=1000 {SYNCHRONOUS}",
        "a shard of prose, a shard of C++": f"training.steps=1000 {WINDOW}=4 {data['unlike']}",
        "a file of C++, then one of prose": f"training.steps=1200 {WINDOW}=5 {data['in turn']}",
        "64 documents, learned by heart": f"training.steps=1500 {WINDOW}=5 {data['few']}",
        "Muon": f"training.steps=400 {WINDOW}=4 torchtitan.optimizer=muon {data['prose']}",
    }


def held_out(data):
    streaming = ["num_fragments=3", "fragment_sync_delay=1", "fragment_update_alpha=0.5", "sync_steps=9"]
    kills = json.dumps([f"SIGKILL replica {step % 3} at step {step}" for step in range(10, 900, 100)])
    return {
        "mixture, 5% of C++, 4 replicas": f"training.steps=900 {WINDOW}=3 monarch.num_replicas=4 {data['mixture']}",
        "MoE (DeepSeek-V3)": f"training.steps=400 {WINDOW}=2 training.local_batch_size=1 {SMALL} "
        "torchtitan.config=deepseek_v3",
        "LoRA": f"training.steps=900 {WINDOW}=2 torchtitan.lora.rank=8 {data['unlike']}",
        "fragments, delay, alpha, FP8": "training.steps=1200 float8_comm.between_replicas=true float8_comm.min_numel=1 "
        + " ".join(f"fault_tolerance.{each}" for each in streaming),
        "beta2 0.999, 3 times the rate, no clipping": f"training.steps=1200 {WINDOW}=4 {LR}=9e-3 training.max_norm=1e9 "
        "optimizer.param_groups.0.optimizer_kwargs.betas=[0.9,0.999]",
        "returning replicas": f"training.steps=1000 {WINDOW}=10 monarch.num_replicas=3 monarch.min_replicas=2 {SMALL} "
        f"dataloader.batch_seconds=0.1 monarch.faults.schedule={kills}",
        "a slow replica": f"training.steps=600 {SMALL} dataloader.batch_seconds=0.1 dataloader.record=. "
        "dataloader.shard=1 dataloader.faults=['slow at batch 40']",
        PUBLISHED: f"training.steps=60 training.seq_len=64 {WINDOW}=2 checkpoint.load_only=true {data['unlike']}",
    }


def write_data(folder):
    (prose, _), (code, _) = documents("llama", 16000), documents("qwen3", 8000)
    write(folder / "in_turn" / "a.jsonl", code[:6400])
    paths = {
        "prose": write(folder / "prose.jsonl", prose),
        "few": write(folder / "few.jsonl", prose[:64]),
        "unlike": write(folder / "unlike.jsonl", (each for pair in zip(prose, code, strict=False) for each in pair)),
        "in turn": write(folder / "in_turn" / "b.jsonl", prose).parent,
    }
    sources = f"[{{path:'{paths['prose']}',weight:95}},{{path:'{write(folder / 'code.jsonl', code)}',weight:5}}]"
    options = {name: f"dataloader.dataset_path={path}" for name, path in paths.items()}
    return options | {"mixture": f"dataloader.sources={sources}"}


def measure(folder, name, options):
    folder /= re.sub(r"\W+", "_", name)
    options = *re.split(r" (?=[\w.]+=)", options), "monarch.callbacks=[tests.bench.outlier_models.Closeness]"
    run = train(folder, *options, config=name if name == PUBLISHED else None)
    assert run.finish() == 0 or run.events(OutlierFound), run.terminal()
    lines = (folder / "closeness.jsonl").read_text(encoding="utf-8").splitlines()
    share, figure = max((share, figure) for line in lines for figure, share in json.loads(line).items())
    commits = [each for each in run.events(OuterStep) if each.committed]
    partial = sum(each.weight < 1 for each in commits)
    counts = commits[-1].outer_step, len(run.events(ReplicaFailed)), partial, len(run.events(OutlierFound))
    return name, *counts, f"{share:.0%} ({figure.replace('_', ' ')})"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="a part of the name of a setting or of a group")
    only, tables = parser.parse_args().only, Tables(__spec__.name)
    with workplace(2) as (folder, pool):
        data = write_data(folder)
        for group in (used_for_the_rule, held_out):
            columns = "setting", "outer steps", "restarts", "partial windows", "alarms", "closest to a limit"
            tables.begin(*columns, title=group.__name__.replace("_", " "))
            settings = [each for each in group(data).items() if only in f"{group.__name__} {each[0]}"]
            for row in pool.map(lambda each: measure(folder, *each), settings):
                tables.row(*row)


if __name__ == "__main__":
    main()
