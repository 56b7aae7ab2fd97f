"""What the real pip does with this package's build, beside packages that have only metadata. It needs no index."""

import importlib.metadata
import json
import os
import re
import shutil
import subprocess
import sys
import venv
import zipfile

import pytest

from monarch_titan.installation.titan_releases import RELEASES
from tests.support import ROOT

pytestmark = pytest.mark.slow

ROCM = "2.15.0+rocm10.0"
NEWEST = RELEASES[-1].version


def write_metadata(folder, name, version, *needs):
    (info := folder / f"{name}-{version}.dist-info").mkdir(parents=True)
    fields = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *(f"Requires-Dist: {x}" for x in needs)]
    (info / "METADATA").write_text("\n".join(fields))
    (info / "WHEEL").write_text("Wheel-Version: 1.0")
    return list(info.iterdir())


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A folder with ``clone``, which has our build and requires only torch and TorchTitan, and ``wheels``."""
    home = tmp_path_factory.mktemp("installing")
    (home / "clone/monarch_titan/installation").mkdir(parents=True)
    shutil.copytree(ROOT / "kernels", home / "clone/kernels")
    for name in ("setup.py", "README.md", "LICENSE", "monarch_titan/installation/titan_releases.py"):
        shutil.copy(ROOT / name, home / "clone" / name)
    project = re.sub(r'(?s)  "torchft==.*?\n]', "]", (ROOT / "pyproject.toml").read_text(), count=1)
    (home / "clone/pyproject.toml").write_text(re.sub(r'  "argcomplete.*', "", project))
    (home / "wheels").mkdir()
    titans = [("torchtitan", each, "torch>=2.11") for each in (*(each.version for each in RELEASES), "0.99.0")]
    for name, version, *needs in [("torch", RELEASES[-1].tested_torch), *titans]:
        with zipfile.ZipFile(home / f"wheels/{name}-{version}-py3-none-any.whl", "w") as wheel:
            for file in write_metadata(home, name, version, *needs):
                wheel.write(file, file.relative_to(home))
    tools = importlib.metadata.distribution("setuptools")
    with zipfile.ZipFile(home / f"wheels/setuptools-{tools.version}-py3-none-any.whl", "w") as wheel:
        for file in (each for each in tools.files if each.suffix != ".pyc"):
            wheel.write(file.locate(), file)
    return home


def pip(home, environment, present, *arguments):
    venv.create(environment, symlinks=True)
    for package in present:
        write_metadata(next(environment.glob("lib/*/site-packages")), *package)
    command = [sys.executable, "-m", "pip", "--python", environment / "bin/python", *arguments]
    variables = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(home / "wheels"), "PIP_QUIET": "1", "PYTHONPATH": ""}
    variables |= {"PIP_NO_CACHE_DIR": "1", "PIP_NO_COMPILE": "0"}  # pip reads the second as the value of "compile"
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=300, check=False)


def chosen(home, environment, present, source):
    """Return the versions of the other packages that pip would install, or None if it finds a conflict."""
    done = pip(home, environment, present, "install", "--dry-run", "--report=-", source)
    if "ResolutionImpossible" in done.stderr:
        return None
    assert done.returncode == 0, done.stderr
    packages = (each["metadata"] for each in json.loads(done.stdout)["install"])
    return {each["name"]: each["version"] for each in packages if each["name"] != "monarch-titan"}


@pytest.mark.parametrize(
    ("present", "expected"),
    [
        ([("torch", ROCM)], {"torchtitan": "0.4.0"}),
        ([("torch", ROCM), ("torchtitan", NEWEST, "a-pin-that-no-index-has")], {}),
        ([("torch", "2.12.0+rocm7.2"), ("torchtitan", "0.99.0")], {}),
        ([("torch", "2.9.0+rocm6.4")], None),
    ],
    ids=["torch alone", "TorchTitan without its pins", "untested versions", "torch too old for a dependency"],
)
@pytest.mark.ci(case="untested")
def test_installation_from_source_replaces_neither_torch_nor_torchtitan(home, tmp_path, present, expected):
    assert chosen(home, tmp_path, present, home / "clone") == expected


@pytest.mark.not_in_ci
@pytest.mark.parametrize(("code", "expected"), [("", "0.4.0"), ("preserve_state_dtype_on_load = 1", "0.5.0")])
def test_pip_chooses_by_what_an_early_torch_has(home, tmp_path, code, expected):
    venv.create(tmp_path, symlinks=True)
    (torch := next(tmp_path.glob("lib/*/site-packages")) / "torch").mkdir()
    (torch / "optim.py").write_text(code)
    assert chosen(home, tmp_path, [("torch", "2.16.0a0+rocm10.2")], home / "clone") == {"torchtitan": expected}


@pytest.mark.not_in_ci
def test_wheel_from_a_full_environment_brings_a_tested_torchtitan_to_an_empty_one(home, tmp_path):
    present = [("torch", ROCM), ("torchtitan", "0.99.0")]
    done = pip(home, tmp_path / "full", present, "wheel", "--no-deps", "--wheel-dir", tmp_path, home / "clone")
    assert done.returncode == 0, done.stderr
    expected = {"torch": RELEASES[-1].tested_torch, "torchtitan": NEWEST}
    assert chosen(home, tmp_path / "empty", [], next(tmp_path.glob("*.whl"))) == expected
