"""Which tests the newest release of each dependency breaks, its range ignored: ``make test-newest``.

Each package with a release beyond its range is installed into a folder of its own, in front of the others on the path.
The quick tests then run with it, and with no other change. ``make test-newest ARGUMENTS="tokenizers torch"`` tries only
these two.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from monarch_titan.installation import versions
from monarch_titan.installation.versions import DirectDependency
from tests.support import ROOT

PIP = (sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check")
QUICK = (
    ("--runs=ci", "--numprocesses", "logical", "--dist", "loadfile", "tests/unit"),
    ("tests/integration/test_faults.py",),
)
"""The unit tests of CI, and the real run with seven faults."""

MOST_FAILURES = 30
"""After which a package is known to break the project."""


def newest(package: DirectDependency) -> str:
    """The version that pip would install without any range."""
    with tempfile.NamedTemporaryFile() as report:
        options = ("--dry-run", "--no-deps", "--ignore-installed", "--report", report.name)
        subprocess.run([*PIP, *options, package.name], check=True)
        return json.load(report)["install"][0]["metadata"]["version"]


def install(package: DirectDependency, version: str, folder: Path) -> str:
    """Install one version with the packages that it asks for: the versions of this environment, if it takes them.

    Returns pip's last line if that is impossible, and else an empty string.
    """
    names = {re.sub(r"[-_.]+", "-", package.name).lower(), versions.NAME}
    frozen = subprocess.run([sys.executable, "-m", "pip", "list", "--format", "json"], capture_output=True, check=True)
    others = [each for each in json.loads(frozen.stdout) if re.sub(r"[-_.]+", "-", each["name"]).lower() not in names]
    constraints = folder / "constraints.txt"
    constraints.write_text("".join(f"{each['name']}=={each['version']}\n" for each in others))
    command = [*PIP, "--target", str(folder), f"{package.name}=={version}"]
    for options in (("--constraint", str(constraints)), ("--upgrade",)):
        if not (done := subprocess.run([*command, *options], capture_output=True, text=True, check=False)).returncode:
            return ""
    return done.stderr.strip().splitlines()[-1]


def broken(folder: Path) -> list[str]:
    """Each test that fails with the packages of a folder, with its error."""
    environment = {**os.environ, "PYTHONPATH": str(folder), "CI": "true"}  # in CI, pytest does not cut errors
    failures = []
    for tests in QUICK:
        options = ("--quiet", "--tb=no", "-rfE", f"--maxfail={MOST_FAILURES}")
        command = [sys.executable, "-m", "pytest", *options, *tests]
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        failures += re.findall(r"^(?:FAILED|ERROR) (.*)", done.stdout, re.MULTILINE)
        if done.returncode and not failures:
            failures.append(f"pytest - {(done.stderr or done.stdout).strip().splitlines()[-1]}")
    return failures


def describe(failures: list[str]) -> str:
    """``3 tests in tests/unit/cli/test_cli.py (2), tests/unit/config/test_checks.py; first: TypeError: ...``."""
    files = Counter(re.split(r"::| - ", failure)[0] for failure in failures)
    where = ", ".join(name if count == 1 else f"{name} ({count})" for name, count in files.most_common(5))
    more = " or more" if len(failures) >= MOST_FAILURES else ""
    return f"breaks {len(failures)}{more} in {where}; first: {failures[0].partition(' - ')[2]}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("packages", nargs="*", help="default: all that have a release beyond their range")
    chosen, breaks = parser.parse_args().packages, False
    for package in versions.packages():
        if chosen and package.name not in chosen:
            continue
        version = newest(package)
        if package.tried.specifier.contains(version):
            continue
        with tempfile.TemporaryDirectory() as folder:
            refusal = install(package, version, Path(folder))
            failures = [] if refusal else broken(Path(folder))
        breaks |= bool(failures)
        verdict = describe(failures) if failures else "breaks nothing"
        verdict = f"cannot be installed: {refusal}" if refusal else verdict
        print(f"{package.name} {version} (tested: {package.range}): {verdict}", flush=True)
    return int(breaks)


if __name__ == "__main__":
    sys.exit(main())
