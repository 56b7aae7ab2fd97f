"""A pytest plugin that selects the tests for the installed TorchTitan and for CI, and fails unexpected skips in CI."""

import operator
import os
import re

import pytest

from monarch_titan.installation.titan_releases import RELEASES
from monarch_titan.titan import moved_names

OPTS_OUT = "not on this release"
"""Begins the reason of a skip by the mark ``since`` or ``until``."""

EXPECTED_SKIPS = "MONARCH_TITAN_EXPECTED_SKIPS"
"""Variable with a regular expression for reasons of skips. If it is set, as in CI, any other skip fails."""


def pytest_addoption(parser):
    parser.addoption(
        "--runs",
        choices=("all", "ci", "rest"),
        default="all",
        help="the tests to run: all, those of CI, or the rest",
    )


def pytest_ignore_collect(collection_path):
    """Leave out the folders with the name of another release's adapter, which import what this release lacks."""
    others = {each.adapter for each in RELEASES} - {moved_names.release().adapter}
    return collection_path.name in others or None


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(config, items):
    runs = config.getoption("runs")
    if runs == "ci":
        _require_marked_cases(items)
    for item in items:
        if "warm_process" in item.fixturenames:
            item.add_marker("integration")
        if reason := _opt_out(item, moved_names.release().minor):
            item.add_marker(pytest.mark.skip(reason=f"{OPTS_OUT}: {reason}"))
    if runs != "all":
        last_cases = {item.function: item for item in items if not item.get_closest_marker("skip")}
        selected = [item for item in items if _is_in_ci(item, last_cases) == (runs == "ci")]
        config.hook.pytest_deselected(items=list(set(items) - set(selected)))
        items[:] = selected


def _opt_out(item, installed):
    """Return the reason of a mark that excludes the installed release. A mark without one raises ValueError."""
    for name, holds in (("since", operator.ge), ("until", operator.le)):
        for mark in item.iter_markers(name):
            minor, reason = mark.args
            if not holds(installed, minor):
                return reason
    return None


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


def _is_in_ci(item, last_cases):
    if item.get_closest_marker("last_case_in_ci"):
        return item is last_cases.get(item.function)
    if marks := list(item.iter_markers("ci")):
        return any(_case_of(**mark.kwargs) in item.name for mark in marks)
    return not (item.get_closest_marker("integration") or item.get_closest_marker("not_in_ci"))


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
        if OPTS_OUT not in reason and not re.search(expected, reason):
            report.outcome = "failed"
            report.longrepr = f"{reason}. That does not match {EXPECTED_SKIPS} ({expected})."
    return report
