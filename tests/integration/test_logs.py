"""The logs and traces of a run that restarts a replica."""

import json
from pathlib import Path

import pytest
from torchtitan.observability import structured_logger

from monarch_titan import Callback
from monarch_titan.control.events import Step
from tests.support.runs.harness import PEER_WAITS, TrainingRun

pytestmark = pytest.mark.integration


class Talkative(Callback):
    def on_step(self):
        structured_logger.log_trace_scalar({f"{number:01000}": 1.0 for number in range(300)})


def test_logs_stay_small_and_traces_have_the_numbers_of_their_steps(tmp_path: Path):
    options = (
        *("monarch.num_replicas=2", PEER_WAITS, "training.steps=16", "monarch.log_megabytes=1"),
        *("monarch.callbacks=[tests.integration.test_logs.Talkative]", "debug.enable_structured_logging=true"),
        *("profiler.enable_profiling=true", "profiler.profile_freq=4", "profiler.profiler_warmup=1"),
        *("monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 6']", "monarch.recovery.max_window_factor=0"),
    )
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "controller.log").write_text("of earlier starts\n" * 10**5)
    with TrainingRun(tmp_path, *options) as run:
        assert run.finish() == 0, run.terminal()
    assert (run.folder / "controller.log").stat().st_size < 10**6 < (run.folder / "controller.log.1").stat().st_size
    for replica in range(2):
        folder = run.folder / f"replica_{replica}"
        lines = [line for file in folder.glob("structured_logs/*") for line in file.read_text().split("\n")[:-1]]
        assert 2e6 < sum(map(len, lines)) < 4e6
        steps = {json.loads(line).get("step") for line in lines}
        assert 1 not in steps and run.events(Step)[-1].step - 1 in steps
        assert any(folder.rglob("iteration_16"))
