"""``check`` on a host with ROCm."""

import json
import re
import sys

import pytest

from monarch_titan import upstream
from monarch_titan.gpu_check.gradients import FLOAT8_LIMIT
from tests.support.runs.harness import TrainingRun

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1200)]


def test_check_finds_a_wrong_gradient_of_one_expert_and_names_the_faults_of_the_version(tmp_path, mi325x):
    command = (sys.executable, "-m", "monarch_titan", "check", "-o", "report.json")
    variables = {"CUDA_VISIBLE_DEVICES": "0,1", "STAND_IN_MEBIBYTES": "512", "STAND_IN_WRONG_EXPERT": "3"}
    variables["STAND_IN_ROCM"] = "10.0.0"  # torch reads it on import
    with TrainingRun(tmp_path, command=command, warm=False, environment=mi325x | variables) as run:
        assert run.finish(1100) == 1, run.terminal()
    fault = upstream.ROCM_FAULTS["blocking connect"].describe()
    assert re.findall(r"(\w.*?) +NOTE +(.*)", run.terminal()) == [("ROCm", f"10.0.0: {fault}")]
    for line in (
        r"GPU 1 +ok +AMD Instinct MI325X",
        r"exchange +ok +RCCL all-reduces",
        r"training +ok .* was back after \d",
        r"compiled +ok +llama3",
        r"compiled +WRONG .*\[3].* Train with compile.enable=false",
    ):
        assert re.search(line, run.terminal()), line
    (finding,) = (each for each in json.loads((tmp_path / "report.json").read_text())["findings"] if each["wrong"])
    wrong = [name for name, difference in finding["figures"].items() if difference > FLOAT8_LIMIT]
    assert wrong and all(re.search(r"experts[\w.]+\[3]", name) for name in wrong)
