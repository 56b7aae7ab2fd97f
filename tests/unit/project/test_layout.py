"""The tests mirror the package, keep their tools apart, and the benchmarks can be imported."""

import importlib
import pkgutil

import pytest

import tests.bench
from tests.support import ROOT

UNIT = ROOT / "tests" / "unit"


def test_each_folder_of_unit_tests_is_a_folder_of_the_package():
    folders = {path.parent.relative_to(UNIT) for path in UNIT.rglob("test_*.py")}
    assert {str(folder) for folder in folders if not (ROOT / "monarch_titan" / folder).is_dir()} == {"project"}


OPT_OUTS = {"data": pytest.mark.since(4, "0.3 lacks the dataloader that is its peer")}
BENCHMARKS = [module.name for module in pkgutil.iter_modules(tests.bench.__path__)]


@pytest.mark.slow
@pytest.mark.parametrize("name", [pytest.param(name, marks=OPT_OUTS.get(name, ())) for name in BENCHMARKS])
def test_every_benchmark_can_be_imported(name):
    importlib.import_module(f"tests.bench.{name}")


def test_tests_and_their_tools_have_separate_folders():
    tools = [ROOT / "tests" / name for name in ("simulators", "support", "tools", "bench")]
    files = {path: any(map(path.is_relative_to, tools)) for path in (ROOT / "tests").rglob("*.py")}
    misplaced = {path.name for path, is_tool in files.items() if is_tool == path.name.startswith(("test_", "conftest"))}
    assert misplaced == {"tiny.py", "mistakes.py"}, "stored runs name the first; the second has tests that must fail"
