"""``llama3_8b_faults_mi300x`` at a size for 2 cores, under a real SLURM, beside a run without failures. It needs root.

The run without failures gets as many steps as give it the same tokens. Both runs stay in ``outputs/bench``.
"""

import argparse
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

import torch
import transformers

from monarch_titan.control.events import HostsLeftOut, OuterStep
from monarch_titan.monitor.summary import RunSummary
from tests.bench.common import ENVIRONMENT, FIGURES, Tables, events, run, spread
from tests.support.clusters.slurm import MISSING, slurm

RECIPE = "llama3_8b_faults_mi300x"
REPLICAS = 8
BATCH = 2
SEQUENCE = 64
STEP_TOKENS = REPLICAS * BATCH * SEQUENCE
TEXTS = Path(sysconfig.get_path("stdlib"))
SMALLER = (
    *("model=llama3_debug", "data=local_text", "hf_assets_path=byte_tokenizer", "compile.enable=false"),
    *(f"monarch.num_replicas={REPLICAS}", "monarch.procs_per_host=1", "monarch.target_gpu=''"),
    *(f"training.local_batch_size={BATCH}", f"training.seq_len={SEQUENCE}", "training.disable_cuda_graphs=true"),
    f"dataloader.dataset_path='{TEXTS}/[a-s]*.py'",
)


def train(cluster, name, steps, *options):
    """Run the recipe from the login node, and return its folder."""
    folder = (FIGURES / name).absolute()
    shutil.rmtree(folder, ignore_errors=True)
    options += f"dump_folder='{folder}'", f"training.steps={steps}"
    command = cluster.on_login_node(sys.executable, "-m", "monarch_titan", "train", RECIPE, *SMALLER, *options)
    with folder.with_suffix(".txt").open("w") as terminal:
        environment = ENVIRONMENT | cluster.environment
        subprocess.run(command, env=environment, stdout=terminal, stderr=terminal, timeout=3600, check=True)
    return folder


def trained_tokens(folder):
    summary = RunSummary.read(folder / "events.jsonl")
    return summary.tokens


def held_out_loss(folder):
    """Return the loss that ``transformers`` gives the exported model, on files that it has not trained."""
    run([sys.executable, "-m", "monarch_titan", "export", str(folder), "-o", str(folder / "export")], 300)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / "export", dtype=torch.float32)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "export")
    text = "".join(file.read_text(encoding="utf-8") for file in sorted(TEXTS.glob("t*.py")))
    samples = torch.tensor(tokenizer(text)["input_ids"]).unfold(0, SEQUENCE, 16 * SEQUENCE)
    with torch.no_grad():
        return sum(len(each) * model(each, labels=each).loss.item() for each in samples.split(64)) / len(samples)


def cells(folder):
    summary = RunSummary.read(folder / "events.jsonl")
    members = {each.outer_step: each.participants for each in events(folder, OuterStep) if each.committed}
    excluded = {host for each in events(folder, HostsLeftOut) for host in each.hosts}
    counts = len(summary.failures), len(excluded), spread(list(members.values()), 0)
    return *counts, summary.step, trained_tokens(folder), f"{held_out_loss(folder):.4f}", round(summary.elapsed)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--mtbf", type=float, default=20, help="the mean seconds between failures")
    parser.add_argument("--seed", type=int, default=0, help="of the weights and the failures")
    given = parser.parse_args()
    if os.geteuid() or MISSING:
        parser.error(f"it needs root and {', '.join(MISSING) or 'SLURM'}")
    table = Tables(__spec__.name)
    table.begin("run", "failures", "excluded hosts", "members", "steps", "tokens", "held-out loss", "seconds")
    seeds = f"debug.seed={given.seed}", f"monarch.faults.seed={given.seed}"
    with tempfile.TemporaryDirectory() as name, slurm(Path(name) / "slurm", REPLICAS) as cluster:
        folder = train(cluster, "with_failures", given.steps, f"monarch.faults.mtbf_seconds={given.mtbf}", *seeds)
        table.row("with failures", *cells(folder))
        steps = round(trained_tokens(folder) / STEP_TOKENS)
        table.row("without", *cells(train(cluster, "without_failures", steps, "monarch.faults.mtbf_seconds=0", *seeds)))


if __name__ == "__main__":
    main()
