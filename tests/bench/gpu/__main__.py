"""Measures the parts in turn, and ends after ``--minutes`` at the latest. The logs stay in ``outputs/bench/gpu``."""

import argparse
import shutil
import statistics
import sys
import time
import traceback

import torch

from monarch_titan.config.loader import load
from monarch_titan.control.events import CopiesOff, SourceUsed, Step
from monarch_titan.estimate.job_fit import GIB
from monarch_titan.estimate.plan import PlanAssumptions, plan
from monarch_titan.estimate.throughput import gpu_model
from monarch_titan.gpu_check.runs import local_job
from monarch_titan.launch.gpu_variables import set_gpu_environment
from tests.bench.common import FIGURES, Tables
from tests.bench.gpu import job, kernels
from tests.bench.gpu.runs import JOB, NotMeasured, Ours, Torchrun

WORK = (FIGURES / "gpu").absolute()
WINDOW = 20
SECOND_SAVE = 2 * job.SAVE_EVERY
"""The first save also starts processes and pins memory."""

FILE = f"""
torchtitan = {{ module = "{JOB}", config = "llama" }}
fault_tolerance.enable = true
"""


class Bench:
    """Each method in ``PARTS`` prints its rows. ``options`` apply to our runs of Llama."""

    def __init__(self, options, deadline):
        self._options = options
        self._deadline = deadline
        self._tables = Tables(__package__)
        self._tokens = job.llama().training.num_tokens_per_train_step
        self._rival = {}
        """Kind of figure -> torchrun's."""
        self._llama = None

    def _ours(self, name, *options):
        return Ours(WORK, name, self._deadline, "monarch_titan", "train", "job.toml", *self._options, *options)

    def _row(self, kind, launcher, value):
        rival = self._rival.get(kind)
        self._tables.row(kind, launcher, f"{value:,.2f}", f"{value / rival:.3f}" if rival else "")

    def _save_and_settle(self, run):
        """Return the step after which the second save is on disk, and the seconds since the step before that save."""
        before = run.step(SECOND_SAVE - 1)
        run.wait_for(lambda: run.has_saved(SECOND_SAVE))
        after = run.step(run.steps()[-1].number + 1)
        return after.number, after.time - before.time

    def torchrun(self):
        self._tables.begin("figure", "run", "value", "/ torchrun's", title=f"Llama, {self._tokens:,} tokens in a step")
        with Torchrun(WORK, self._deadline) as run:
            usual = run.seconds_per_step(job.SAVE_EVERY - 1 - WINDOW, job.SAVE_EVERY - 1)
            self._note_rival("tokens/s", self._tokens / usual)
            step, seconds = self._save_and_settle(run)
            self._note_rival("s lost to a checkpoint", seconds - (step - SECOND_SAVE + 1) * usual)
            self._note_rival("s from a kill to the next step", run.kill_and_time_next_step()[0])

    def _note_rival(self, kind, value):
        self._row(kind, "torchrun", value)
        self._rival[kind] = value

    def defaults(self):
        """Saves are compared with ordinary steps, so the outer step and the copies beside one count as its cost."""
        with self._ours("defaults") as run:
            step, seconds = self._save_and_settle(run)
            usual = statistics.median(each.seconds for each in run.events(Step))
            self._row("s lost to a checkpoint", "ours", seconds - (step - SECOND_SAVE + 1) * usual)
            seconds, repeated = run.kill_and_time_next_step()
            source = run.wait_for(lambda: run.events(SourceUsed))[0].source
            self._row("s from a kill to the next step", f"ours, {source}, {repeated} steps back", seconds)
            first, *_, last = run.steps()
            self._tables.row("loss", f"ours, steps 1 and {last.number}", f"{first.loss:.2f}, {last.loss:.2f}", "")

    def _speed(self, name, *options):
        """Time a whole window after the first outer step, which may move the outer state."""
        with self._ours(name, "checkpoint.enable=false", *options) as run:
            speed = self._tokens / run.seconds_per_step(WINDOW + 5, 2 * WINDOW + 5)
            if off := run.events(CopiesOff):
                raise NotMeasured(f"in-memory checkpoints are off: {off[0].reason}")
            self._row("tokens/s", f"ours{''.join(f', {each}' for each in options)}", speed)
            return speed, max(each.memory for each in run.events(Step))

    def speed(self):
        self._llama = self._speed("speed")

    def host(self):
        self._speed("host", "fault_tolerance.outer_state=host")

    def peer(self):
        """The peer trains on meanwhile, on the same GPU."""
        options = ("monarch.num_replicas=2", "monarch.too_few_gpus=share", "monarch.recovery.copy_interval=0")
        with self._ours("peer", "checkpoint.enable=false", "fault_tolerance.sync_steps=200", *options) as run:
            run.step(3, replica=1)
            seconds, _ = run.kill_and_time_next_step(replica=1)
            source = run.wait_for(lambda: run.events(SourceUsed))[0].source
            self._row("s from a kill to the next step", f"ours, {source}", seconds)

    def kernels(self):
        kernels.measure(self._tables)
        torch.cuda.empty_cache()

    def estimates(self):
        layout = ("parallelism.expert_parallel_degree=1", "training.steps=100")
        small = ("model=deepseek_v3_debug", "training.seq_len=32", "float8=off", "compile.enable=false")
        small += ("torchtitan.module=tests.support.in_trainers.gpu_models", "torchtitan.config=small_deepseek_v3")
        options = (*layout, *(small if job.IS_STAND_IN else ["model=deepseek_v3_16b"]))
        deepseek = local_job(3, "deepseek_v3_671b_float8", 1, 1, *options)
        arguments = ("monarch_titan.cli.trial", str(deepseek.layers), deepseek.recipe, *deepseek.options)
        self._tables.begin("figure", "job", "measured", "estimated", "estimated / measured")
        with Ours(WORK, "deepseek", self._deadline, *arguments) as run:
            if self._llama is not None:
                self._compare("Llama", load(WORK / "job.toml", *self._options), *self._llama)
            speed = run.seconds_per_step(4, 12)
            steps = run.events(Step)
        self._compare(deepseek.name, deepseek.config(), steps[0].tokens / speed, max(each.memory for each in steps))

    def _compare(self, name, config, speed, memory):
        gpu = torch.cuda.get_device_properties(0)
        expected = plan(
            config, gpu=gpu_model(gpu.name, gpu.total_memory) or "H200", hosts=None, assumed=PlanAssumptions()
        )
        for kind, measured, estimated in (
            ("GiB, by validate", memory, expected.estimate.worst.memory.total / GIB),
            ("tokens/s, by plan", speed, expected.speed),
        ):
            self._tables.row(kind, name, f"{measured:,.1f}", f"{estimated:,.1f}", f"{estimated / measured:.2f}")


PARTS = ("kernels", "torchrun", "speed", "defaults", "peer", "host", "estimates")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", type=lambda text: text.split(","), default=PARTS, help=",".join(PARTS))
    parser.add_argument("--minutes", type=float, default=7.5)
    parser.add_argument("options", nargs="*", help="for our runs of Llama, such as training.disable_cuda_graphs=false")
    given = parser.parse_args()
    if not torch.cuda.is_available():
        parser.error("torch finds no GPU; without one, use make bench-gpu GPU=stand-in")
    if unknown := set(given.parts) - set(PARTS):
        parser.error(f"--parts must be among {', '.join(PARTS)}, got {', '.join(unknown)}")
    set_gpu_environment()  # for both sides, as TorchTitan's run_train.sh does
    deadline = time.monotonic() + 60 * given.minutes
    shutil.rmtree(WORK, ignore_errors=True)
    job.write_inputs(WORK)
    (WORK / "job.toml").write_text(FILE, encoding="utf-8")
    bench = Bench(given.options, deadline)
    missing = []
    for part in given.parts:
        began = time.monotonic()
        try:
            if began > deadline:
                raise NotMeasured("the time is up")
            getattr(bench, part)()
        except Exception:  # noqa: BLE001 (time on a GPU is dear, so the other parts still run)
            traceback.print_exc()
            missing.append(part)
        print(f"{part}: {time.monotonic() - began:.0f} s", file=sys.stderr)
    return f"not measured: {', '.join(missing)}" if missing else 0


if __name__ == "__main__":
    sys.exit(main())
