"""The stages of CI, and its choice of tests."""

import os
import re
import subprocess
import sys

import pytest
import yaml

from monarch_titan.installation.titan_releases import DEFAULT, RELEASES
from tests.support import ROOT
from tests.support.selection import EXPECTED_SKIPS
from tests.support.shell_blocks import write_program

TESTS = """
import pytest

def test_unit(): pass

@pytest.mark.not_in_ci
def test_too_slow(): pass

@pytest.mark.integration
def test_corner(): pass

@pytest.mark.until(2, "it is too old")
def test_skip_by_release(): pass

@pytest.mark.since(3, "all have it")
def test_since(): pass

@pytest.mark.integration
@pytest.mark.ci(case="main")
@pytest.mark.parametrize("case", ["main", "rare"])
def test_run(case): pass

@pytest.mark.last_case_in_ci
@pytest.mark.parametrize("case", [1, 2])
def test_slow(case): pass

@pytest.mark.parametrize("reason", ["GPU", "SLURM"])
def test_skip(reason): pytest.skip(f"needs {reason}")
"""


def outcomes(folder, *options, expected_skips=""):
    (folder / "test_a.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-v", "-p", "tests.support.selection", *options]
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    variables[EXPECTED_SKIPS] = expected_skips
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, timeout=60, check=False)
    return dict(re.findall(r"^test_a.py::test_(\S+) ([A-Z]+)", done.stdout.decode(), re.M))


@pytest.mark.parametrize(
    ("runs", "names"),
    [("ci", {"unit", "since", "run[main]", "slow[2]"}), ("rest", {"too_slow", "corner", "run[rare]", "slow[1]"})],
)
def test_ci_has_the_unit_tests_without_a_mark_and_what_the_marks_name(tmp_path, runs, names):
    assert outcomes(tmp_path, f"--runs={runs}", "-k", "not skip").keys() == names


@pytest.mark.parametrize(("expected", "outcome"), [("", "SKIPPED"), ("needs GPU", "FAILED")])
def test_unexpected_skip_fails(tmp_path, expected, outcome):
    found = outcomes(tmp_path, "-k", "skip", expected_skips=expected)
    assert found == {"skip[GPU]": "SKIPPED", "skip[SLURM]": outcome, "skip_by_release": "SKIPPED"}


def test_all_stages_of_the_workflow_run_although_one_fails(tmp_path):
    write_program(tmp_path / "make", 'case "$*" in *test-slow) exit 2;; esac')
    write_program(tmp_path / "dpkg", "exit 0")  # it has all packages
    variables = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "RUNS": "ci"}
    done = subprocess.run([ROOT / ".ci/run"], env=variables, capture_output=True, text=True, timeout=60, check=False)
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    stages = workflow["jobs"]["gate"]["strategy"]["matrix"]["stage"]
    rows = re.findall(r"^(\S+) +(passed|FAILED)", done.stdout, re.M)
    results = {target: result for stage, result in rows for target in stage.split("+")}
    assert done.returncode == 1 and results == dict.fromkeys(stages, "passed") | {"test-slow": "FAILED"}
    assert workflow["jobs"]["nightly"]["strategy"]["matrix"]["titan"] == [f"0.{each.minor}" for each in RELEASES]


@pytest.mark.parametrize("failing", ["ci", "rest", "none"])
def test_all_runs_both_tiers_and_fails_with_either(tmp_path, failing):
    write_program(tmp_path / ".ci/run", f'echo "tier $RUNS"; test "$RUNS" != {failing}')
    command = ["make", f"--file={ROOT / 'Makefile'}", "test-all"]
    variables = {"PATH": os.environ["PATH"]}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=60, check=False)
    assert re.findall(r"^tier (.*)", done.stdout, re.M) == ["ci", "rest"]
    assert (done.returncode == 0) == (failing == "none")


def test_make_passes_over_python_3_14(tmp_path):
    for name, minor in {"python3": 14, "python3.11": 10, "python3.12": 12}.items():
        write_program(tmp_path / name, f'exec {sys.executable} -c "import sys; sys.version_info = (3, {minor}); $2"')
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = ["make", "--dry-run", f"VENV={tmp_path}/venv", "venv"]
    assert "python3.12 -m venv" in subprocess.check_output(command, cwd=ROOT, env=variables, text=True, timeout=60)


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.version)
def test_titan_chooses_the_environment_with_its_pins(tmp_path, release):
    command = ["make", "--dry-run", f"VENV={tmp_path}/venv", f"TITAN=0.{release.minor}", "test"]
    text = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True, timeout=60)
    suffix = "" if release is DEFAULT else f"-0.{release.minor}"
    assert text.splitlines()[-1].startswith(f"{tmp_path}/venv{suffix}/bin/python -m pytest")
    pins = f".ci/constraints/titan{release.minor}.txt"
    assert f"--requirement {pins}" in text and f"torchtitan=={release.version}" in (ROOT / pins).read_text().split()
