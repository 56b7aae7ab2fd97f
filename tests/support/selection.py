"""A pytest plugin that selects the tests for the installed TorchTitan and for CI, and fails unexpected skips in CI."""

import os
import re

import pytest

from monarch_titan import versions
from monarch_titan.titan_releases import BY_MINOR
from tests.support import ROOT

FOR_TITAN3 = [ROOT / "tests" / name for name in ("unit", "integration", "kernels", "installed")]
"""Their tests run on TorchTitan 0.4 and later only if they have the mark ``both_versions`` or ``ci(4)``."""

EXPECTED_SKIPS = "MONARCH_TITAN_EXPECTED_SKIPS"
"""Variable with a regular expression for reasons of skips. If it is set, as in CI, any other skip fails."""


def pytest_addoption(parser):
    parser.addoption(
        "--runs",
        choices=("all", "ci", "rest"),
        default="all",
        help="the tests to run: all, those of CI, or the rest",
    )


def _needs_mark(path):
    return any(path.is_relative_to(folder) for folder in FOR_TITAN3) and versions.torchtitan() >= 4


def pytest_ignore_collect(collection_path):
    """Leave out a file without a test for 0.4, because it may import what that version lacks."""
    if collection_path.match("test_*.py") and _needs_mark(collection_path):
        return None if re.search(rb"mark\.(both_versions|ci\((3, )?4)", collection_path.read_bytes()) else True
    return None


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(config, items):
    version = versions.torchtitan()
    if config.getoption("runs") == "ci":
        _require_marked_cases(items)
    selected = []
    for item in items:
        if "warm_process" in item.fixturenames:
            item.add_marker("integration")
        if _works_on(item, version) and _is_wanted(item, version, config.getoption("runs")):
            selected.append(item)
    config.hook.pytest_deselected(items=list(set(items) - set(selected)))
    items[:] = selected


def _require_marked_cases(items):
    """Refuse a mark whose case has been renamed, with which its test would leave CI unnoticed."""
    marks = [(item, _case_of(**mark.kwargs)) for item in items for mark in item.iter_markers("ci")]
    matched = {(item.function, case) for item, case in marks if case in item.name}
    for item, case in marks:
        if (item.function, case) not in matched:
            raise pytest.UsageError(f"{item.originalname} has no case with {case!r} in its name.")


def _case_of(case=""):
    """Raise TypeError for any other keyword of the mark, with which all cases would enter CI."""
    return case


def _works_on(item, version):
    if version == 3:
        return True
    if item.get_closest_marker("titan3_only"):
        return False
    return bool(item.get_closest_marker("both_versions")) or _is_in_ci(item, 4) or not _needs_mark(item.path)


def _is_wanted(item, version, runs):
    is_plain_unit_test = not (item.get_closest_marker("integration") or item.get_closest_marker("ci"))
    shares_adapter = BY_MINOR[version].adapter != f"v{version}"  # CI has run those tests on its first release
    in_ci = (is_plain_unit_test and not shares_adapter) or _is_in_ci(item, version)
    return {"all": True, "ci": in_ci, "rest": not in_ci}[runs]


def _is_in_ci(item, version):
    return any(version in mark.args and mark.kwargs.get("case", "") in item.name for mark in item.iter_markers("ci"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _fail_if_skipped((yield))


def _fail_if_skipped(report):
    expected = os.environ.get(EXPECTED_SKIPS)
    if expected and report.skipped and not hasattr(report, "wasxfail"):
        _, _, reason = report.longrepr
        if not re.search(expected, reason):
            report.outcome = "failed"
            report.longrepr = f"{reason}. That does not match {EXPECTED_SKIPS} ({expected})."
    return report
