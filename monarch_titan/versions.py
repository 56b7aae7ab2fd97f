"""Look up installed packages, and compare them with the tested version ranges in this package's metadata."""

from __future__ import annotations

import contextlib
import importlib.metadata
import importlib.util
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version

from monarch_titan.errors import ConfigError, message_of
from monarch_titan.released import VERSION
from monarch_titan.stock import file_hash, releases

NAME = "monarch-titan"

TORCHTITAN = "torchtitan"

NIGHTLY = "torchft-nightly"
"""TorchFT's development builds, which have a name of their own."""

DEVELOPMENT = {"dev", "test"}
"""Extras that a training run never needs."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Package:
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


def packages() -> list[Package]:
    """List the direct dependencies in metadata order, including those of extras only if they are installed.

    The list is empty if monarch_titan itself is not installed, as with a clone on the path.
    """
    try:
        metadata = importlib.metadata.metadata(NAME)
    except importlib.metadata.PackageNotFoundError:
        return []
    extras = set(metadata.get_all("Provides-Extra") or []) - DEVELOPMENT
    by_name: dict[str, Package] = {}
    for text in metadata.get_all("Requires-Dist") or []:
        requirement = Requirement(text)
        package = Package(tried=requirement, version=_installed(requirement.name))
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
        if f'VERSION = "{VERSION}"' in (clone / "released.py").read_text(encoding="utf-8"):
            return
    raise ConfigError(
        f"the trainers would import {clone.absolute()}, which is not version {VERSION} like this program: "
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


def _nearest_release(folder: Path) -> str:
    """Return the supported release whose top-level modules differ least from those in a folder."""
    present = {f"torchtitan.{each.stem}" for each in folder.iterdir()}

    def differences(version: str) -> int:
        release = releases()[version]
        return len(present ^ {name for name in (*release.stock, *release.others) if name.count(".") == 1})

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


def torchtitan() -> int:
    """Return 3 or 4, for the supported version of TorchTitan that is nearest to the imported one.

    Raises ConfigError if TorchTitan cannot run on the installed torch.
    """
    titan = _nearest_release(clone) if (clone := torchtitan_clone()) else _installed("torchtitan")
    torch = _installed("torch")
    if titan is None or Version(titan).release < (0, 4):
        return 3
    if torch is not None and Version(torch).release < (2, 15):
        raise ConfigError(
            f"torchtitan {titan} needs torch 2.15 or newer, got {torch}. To keep this torch: "
            "pip install 'torchtitan==0.3.*'"
        )
    return 4


def untried() -> list[Package]:
    """List the dependencies that are missing or outside their tested range."""
    return [package for package in packages() if not package.fits]


def repair(wrong: Iterable[Package]) -> str:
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
