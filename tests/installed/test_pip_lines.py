"""Each ``pip install`` line of the manual resolves within our ranges. The answer changes with the package index."""

import json
import re
import shlex
import subprocess
import sys
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from monarch_titan.installation import versions
from tests.support import ROOT

PAGES = [ROOT / "README.md", ROOT / "recipes/README.md", *sorted(ROOT.glob("docs/**/*.md"))]
TEXT = "\n".join(page.read_text(encoding="utf-8") for page in PAGES).replace("~/monarch_titan", ".")
FOUND = re.findall(r"pip install (?:-C \S+ )?([^`#\n]+)", TEXT) + re.findall(r"'\.\[[\w,]+\]'(?! ')", TEXT)
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    subprocess.run(
        [sys.executable, "-m", "venv", "--upgrade-deps", folder := tmp_path_factory.mktemp("new")], check=True
    )
    return folder / "bin/python"


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("line", sorted({each.strip() for each in FOUND}))
def test_line_stays_within_our_ranges(python, line, tmp_path):
    command = [python, "-m", "pip", "install", "--quiet", "--dry-run", "--report", tmp_path / "report.json"]
    tested = versions.torchtitan_release().tested_torch  # the manual installs a torch first
    torch = [] if re.search(r"torch|titan\d", line) else [f"torch=={tested}"]
    subprocess.run([*command, *shlex.split(line), *torch], cwd=ROOT, check=True)
    report = json.loads((tmp_path / "report.json").read_text(encoding="utf-8"))["install"]
    chosen = {canonicalize_name(each["metadata"]["name"]): each["metadata"]["version"] for each in report}
    ours = [each for each in map(Requirement, PROJECT["dependencies"]) if each.name in chosen]
    assert ours and [each for each in ours if not each.specifier.contains(chosen[each.name], prereleases=False)] == []
