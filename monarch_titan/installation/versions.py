"""Look up installed packages, and compare them with the tested version ranges in this package's metadata."""

from __future__ import annotations

import contextlib
import functools
import importlib.metadata
import importlib.util
import json
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version

from monarch_titan.errors import ConfigError, message_of
from monarch_titan.installation.stock import TORCHTITAN, file_hash, is_experiment, module_of, package_of, releases
from monarch_titan.installation.titan_releases import (
    BY_MINOR,
    RELEASES,
    TitanRelease,
    newest_for,
    titan_requirement,
    torch_requirement,
)
from monarch_titan.version import VERSION

NAME = "monarch-titan"

NIGHTLY = "torchft-nightly"
"""TorchFT's development builds, which have a name of their own."""

DEVELOPMENT = {"dev", "test"}
"""Extras that a training run never needs."""


@dataclass(frozen=True, kw_only=True, slots=True)
class DirectDependency:
    """A direct dependency."""

    tried: Requirement
    """The package's name and tested version range."""

    version: str | None
    """The installed version; None if the package is not installed."""

    @property
    def name(self) -> str:
        return self.tried.name

    @property
    def range(self) -> str:
        """The tested range as text, such as ``>=0.20,<1``."""
        return ",".join(sorted(map(str, self.tried.specifier), reverse=True))

    @property
    def fits(self) -> bool:
        """Whether the installed version is in the range."""
        return self.version is not None and self.tried.specifier.contains(self.version, prereleases=True)


def packages() -> list[DirectDependency]:
    """List the direct dependencies in metadata order, including those of extras only if they are installed.

    The list is empty if monarch_titan itself is not installed, as with a clone on the path.
    """
    try:
        metadata = importlib.metadata.metadata(NAME)
    except importlib.metadata.PackageNotFoundError:
        return []
    extras = set(metadata.get_all("Provides-Extra") or []) - DEVELOPMENT
    by_name: dict[str, DirectDependency] = {}
    for text in metadata.get_all("Requires-Dist") or []:
        # The metadata has no range for torch, with which pip would replace a vendor's build.
        requirement = Requirement(torch_requirement() if text == "torch" else text)
        package = DirectDependency(tried=requirement, version=_installed(requirement.name))
        marker = requirement.marker
        needed = marker is None or marker.evaluate({"extra": ""})
        optional = marker is not None and any(marker.evaluate({"extra": extra}) for extra in extras)
        if requirement.name != NAME and (needed or (optional and package.version is not None)):
            by_name.setdefault(requirement.name, package)
    return list(by_name.values())


def _installed(name: str) -> str | None:
    for each in (NIGHTLY, name) if name == "torchft" else (name,):
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            return importlib.metadata.version(each)
    return None


def running(name: str) -> str | None:
    """Return the version of a package in this process, or None if it is not installed.

    This package's own metadata may describe other code, as after an upgrade under a running process or in a clone.
    """
    return VERSION if name == NAME else _installed(name)


def check_working_directory() -> None:
    """Raise ConfigError if the working directory has another version of this package, which trainers would import."""
    if not (clone := Path("monarch_titan")).joinpath("__init__.py").is_file():
        return
    with contextlib.suppress(FileNotFoundError):
        if f'VERSION = "{VERSION}"' in (clone / "version.py").read_text(encoding="utf-8"):
            return
    raise ConfigError(
        f"the trainers would import {clone.absolute()}, which is not {NAME} {VERSION} like this program: "
        "install that clone, or start in another directory."
    )


def torchtitan_folder() -> Path | None:
    """Return the folder from which TorchTitan is imported."""
    spec = importlib.util.find_spec(TORCHTITAN)
    return Path(spec.origin).parent if spec is not None and spec.origin else None


def torchtitan_clone() -> Path | None:
    """Return that folder if it is not the installed package, whose metadata then says nothing about it."""
    folder = torchtitan_folder()
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        if folder == importlib.metadata.distribution(TORCHTITAN).locate_file(TORCHTITAN):
            return None
    return folder


def _source_tree() -> Path | None:
    """Return that folder if it has a state between releases, whose version may be that of the last or of the next."""
    if clone := torchtitan_clone():
        return clone
    if (version := _installed(TORCHTITAN)) is None:
        return None
    origin = json.loads(importlib.metadata.distribution(TORCHTITAN).read_text("direct_url.json") or "{}")
    is_from_source = "vcs_info" in origin or "dir_info" in origin
    return torchtitan_folder() if is_from_source or Version(version).is_devrelease else None


@functools.cache
def _nearest_release(folder: Path) -> str:
    """Return the supported release whose modules differ least from those in a folder."""
    paths = (Path(TORCHTITAN, file.relative_to(folder)) for file in folder.rglob("*.py"))
    present = set(map(module_of, paths))

    def differences(version: str) -> int:
        release = releases()[version]
        # A fork may have deleted the experiments.
        own = {name for name in present if not is_experiment(name)}
        return len(own ^ {name for name in release.stock if package_of(name) == TORCHTITAN})

    return min(releases(), key=differences)


def torchtitan_fork() -> Path | None:
    """Return that folder if a stock module of the nearest release is missing or edited there."""
    if (folder := torchtitan_folder()) is None:
        return None
    for module, released in releases()[_nearest_release(folder)].stock.items():
        package, *names = module.split(".")
        path = folder.joinpath(*names)
        if package == TORCHTITAN and file_hash(path / "__init__.py" if path.is_dir() else f"{path}.py") != released:
            return folder
    return None


def torchtitan_release() -> TitanRelease:
    """Return the supported release that is nearest to the imported TorchTitan, without importing that.

    Raises ConfigError for a newer minor release, because each so far has changed results without an error, and for a
    release that cannot run on the installed torch.
    """
    tree = _source_tree()
    titan = _nearest_release(tree) if tree else _installed(TORCHTITAN) or RELEASES[0].version
    torch = _installed("torch")
    if Version(titan).release[:2] > (0, RELEASES[-1].minor):
        raise ConfigError(
            f"torchtitan must be 0.{RELEASES[0].minor} to 0.{RELEASES[-1].minor} for {NAME} {VERSION}, got {titan}. "
            f"Update {NAME}, or: pip install '{titan_requirement(torch)}'"
        )
    release = BY_MINOR.get(Version(titan).minor, RELEASES[0])
    if torch and not release.runs_on(torch) and (fitting := newest_for(torch)).minor < release.minor:
        is_early = torch.startswith(f"{release.oldest_torch}.")
        need = f"a torch that has {release.needs}" if is_early else f"torch {release.oldest_torch} or newer"
        raise ConfigError(f"torchtitan {titan} needs {need}, got {torch}. To keep this torch: {fitting.pip_line}")
    return release


def torchtitan() -> int:
    """Return the minor version of ``torchtitan_release``."""
    return torchtitan_release().minor


def torchtitan_notes() -> list[str]:
    """Return a note if the imported TorchTitan is a source tree, or a version that has not been tested."""
    release = torchtitan_release()
    if tree := _source_tree():
        return [f"the TorchTitan in {tree} is a source tree: it runs as its nearest tested release, {release.version}"]
    if (version := _installed(TORCHTITAN)) and Version(version).public != release.version:
        return [f"TorchTitan {version} is untested, and runs as {release.version}. To install that: {release.pip_line}"]
    return []


def untried() -> list[DirectDependency]:
    """List the dependencies that are missing or outside their tested range, except a TorchTitan that can be found.

    That one is judged by ``torchtitan_release`` and ``torchtitan_notes``.
    """
    wrong = [package for package in packages() if not package.fits]
    return [package for package in wrong if package.name != TORCHTITAN or torchtitan_folder() is None]


def repair(wrong: Iterable[DirectDependency]) -> str:
    """Return one line with the packages and the command that installs tested versions."""
    wrong = list(wrong)
    states = [
        f"{package.name} {package.version} is untested (tested: {package.range})"
        if package.version
        else f"{package.name} is not installed"
        for package in wrong
    ]
    ranges = [shlex.quote(f"{package.name}{package.range}") for package in wrong]
    nightly = any(package.name == "torchft" for package in wrong) and _installed(NIGHTLY)
    uninstall = f"pip uninstall {NIGHTLY} torchft && " if nightly else ""  # both own the same files
    return f"{', '.join(states)}. To install a tested version: {uninstall}pip install {' '.join(ranges)}"


def explain(error: Exception) -> str | None:
    """Explain a failed import in one line, with the command that fixes it; None if all versions are tested ones."""
    if getattr(error, "name", None) == "triton":  # only an extra, because torch's GPU builds include it
        return "TorchTitan needs triton, which torch's CPU build does not include: pip install triton"
    wrong = untried()
    return f"{type(error).__name__}: {message_of(error)}. {repair(wrong)}" if wrong else None
