"""``monarch-titan check --table`` on two GPUs."""

import json
import os
import re
import subprocess
import sys

import pytest

from monarch_titan.cli.main import main
from tests.support.runs import warm

pytestmark = pytest.mark.integration

TESTS = [
    *("GPU 0", "GPU 1", "links", "FP8", "FP8 experts", "rates", "to the host", "NCCL", "gloo", "exchange"),
    *("compiled", "compiled"),
    *("one replica", "two replicas", "kill, own copy", "kill, peer", "DeepSeek", "synchronous"),
]


@pytest.mark.timeout(1500)
def test_table_is_markdown_and_plan_reads_its_report(tmp_path, gpus, capsys):
    command = [sys.executable, "-m", "monarch_titan", "check", "--table", "-o", str(report := tmp_path / "report.json")]
    host = gpus | {"CUDA_VISIBLE_DEVICES": "0,1", "STAND_IN_MEMORY": str(2**30)}
    host["TORCH_COMPILE_DISABLE"] = "1"  # the stand-in cannot run Triton's kernels
    with warm.another(host):
        done = subprocess.run(
            warm.warmed(command), env=os.environ | host, capture_output=True, text=True, timeout=1400, check=False
        )
    assert done.returncode == 0, done.stdout + done.stderr
    _, table, _ = done.stdout.strip().split("\n\n")
    rows = [line.strip("|").split("|") for line in table.splitlines()]
    assert {len(row) for row in rows} == {4} and "unknown" not in table
    assert re.findall(r"^\| \*\*(.*?)\*\*", table, re.M) == TESTS
    assert re.findall(r"returned from: (.*?);", table) == ["own copy", "peer"]
    assert "| largest difference of the losses | 0 | 0 |" in table
    assert json.loads(report.read_text())["rates"].keys() == {"products", "memory", "link", "pinned", "gloo"}
    assert main(["plan", "llama3_8b_diloco", "--rates", str(report)]) == 0
    assert "measured: gloo, link, memory, pinned, products" in capsys.readouterr().out
