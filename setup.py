"""Builds the FP8 kernels into the package, and keeps pip from replacing torch or TorchTitan. See pyproject.toml.

The library for CPUs takes a C++ compiler and seconds, and no torch: neither setuptools' own C++ extensions nor torch's
fit a library that is loaded by ctypes and knows neither Python nor torch, so one wheel serves every version of both.
Without a compiler the package still builds, and FP8 operations run in plain torch on CPUs. Code for GPUs is compiled on
first use unless ``kernels/backend.py`` is asked for it.
"""

from __future__ import annotations

import importlib.util
import logging
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType

from setuptools import Command, Distribution, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build import build


def load(file: str) -> ModuleType:
    """Load a file by its path: no package is named ``kernels``, and ours needs its dependencies."""
    spec = importlib.util.spec_from_file_location(Path(file).stem, Path(__file__).parent / file)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


kernels = load("kernels/build.py")


def has_compiler() -> bool:
    try:
        kernels.compiler()
    except kernels.NoCompiler:
        return False
    return True


def in_environment(code: str) -> str:
    """Return the last line that Python code prints in the environment that pip installs into.

    pip builds with that environment's interpreter, and hides its packages by variables, which ``-E`` ignores.
    """
    output = subprocess.run([sys.executable, "-E", "-P", "-c", code], capture_output=True, text=True, check=True).stdout
    return output.splitlines()[-1]


def installed_version(name: str) -> str | None:
    code = f"import importlib.metadata as m; print(*(each.version for each in m.distributions(name={name!r})))"
    return next(iter(in_environment(code).split()), None)


def for_this_environment(requirements: list[str]) -> list[str]:
    """Return requirements with which pip keeps an installed torch and an installed TorchTitan."""
    result = [each for each in requirements if not each.startswith("torchtitan")]
    if torch := installed_version("torch"):
        result.append(f"torch=={torch}")  # or the range of another dependency could replace it
    # An installed TorchTitan is not named at all. If it lacks one of its own pins, pip would look for another release.
    if not installed_version("torchtitan"):
        table = f"runpy.run_path({str(Path(__file__).parent / 'monarch_titan/installation/titan_releases.py')!r})"
        result.append(in_environment(f"import runpy; print({table}['titan_requirement']({torch!r}))"))
    return result


class BuildKernels(Command):
    """Puts them beside the modules: into the build folder, or into the checkout for an editable install."""

    user_options = ()
    editable_mode = False

    def initialize_options(self) -> None:
        self.build_lib = None
        self.built: list[Path] = []

    def finalize_options(self) -> None:
        self.set_undefined_options("build", ("build_lib", "build_lib"))

    @property
    def folder(self) -> Path:
        return Path("" if self.editable_mode else self.build_lib) / "monarch_titan" / "float8" / "lib"

    def run(self) -> None:
        try:
            self.built += kernels.build_cpu(self.folder)
        except kernels.NoCompiler as error:
            logging.warning("The package will lack FP8 kernels: %s", error)
        for arch in self.gpus:
            self.built += kernels.build_gpu(arch, self.folder)

    @property
    def gpus(self) -> tuple[str, ...]:
        """As kernels/backend.py was told."""
        wanted = os.environ.get("MONARCH_TITAN_GPUS", "").replace(",", " ").split()
        return kernels.ARCHITECTURES if wanted == ["all"] else tuple(wanted)

    def get_outputs(self) -> list[str]:
        return [str(path) for path in self.built]

    def get_output_mapping(self) -> dict[str, str]:
        return {}

    def get_source_files(self) -> list[str]:
        return [str(path.relative_to(Path(__file__).parent)) for path in kernels.sources()]


class Build(build):
    sub_commands = (*build.sub_commands, ("build_kernels", None))


class Wheel(bdist_wheel):
    """Of this platform, but of any Python: the library does not know Python."""

    def get_tag(self) -> tuple[str, str, str]:
        return "py3", "none", super().get_tag()[2]


class Package(Distribution):
    def has_ext_modules(self) -> bool:
        return has_compiler()

    def parse_config_files(self, *arguments: object, **options: object) -> None:
        super().parse_config_files(*arguments, **options)
        # pip decides what to install from the result of this command. The wheel keeps the requirements of
        # pyproject.toml, because it may be installed elsewhere: see kernels/backend.py.
        if "dist_info" in self.script_args:
            self.install_requires = self.metadata.install_requires = for_this_environment(self.install_requires)


setup(distclass=Package, cmdclass={"build": Build, "build_kernels": BuildKernels, "bdist_wheel": Wheel})
