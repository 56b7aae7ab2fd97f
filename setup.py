"""Builds the FP8 kernels into the package, and picks a TorchTitan that fits torch. All else is in pyproject.toml.

The library for CPUs takes a C++ compiler and seconds, and no torch: neither setuptools' own C++ extensions nor torch's
fit a library that is loaded by ctypes and knows neither Python nor torch, so one wheel serves every version of both.
Without a compiler the package still builds, and FP8 operations run in plain torch on CPUs. Code for GPUs is compiled on
first use unless ``kernels/backend.py`` is asked for it.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import logging
import os
import re
import site
import sys
from pathlib import Path
from types import ModuleType

from setuptools import Command, Distribution, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build import build


def load_kernels_build() -> ModuleType:
    """kernels/build.py: by its path, because no package is named ``kernels``."""
    spec = importlib.util.spec_from_file_location("kernels_build", Path(__file__).parent / "kernels" / "build.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


kernels = load_kernels_build()


def has_compiler() -> bool:
    try:
        kernels.compiler()
    except kernels.NoCompiler:
        return False
    return True


def has_old_torch() -> bool:
    """Return whether the environment that pip installs into has a torch on which TorchTitan 0.4 cannot run.

    TorchTitan does not declare the torch that it needs, and a requirement cannot depend on another package's version.
    pip builds with the environment's interpreter and only removes its packages from ``sys.path``.
    """
    user = [site.getusersitepackages()] if sys.prefix == sys.base_prefix else []
    for torch in importlib.metadata.distributions(name="torch", path=[*user, *site.getsitepackages()]):
        return [int(number) for number in re.findall(r"\d+", torch.version)[:2]] < [2, 15]
    return False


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
        if has_old_torch():
            self.install_requires = self.metadata.install_requires = [*self.install_requires, "torchtitan<0.4"]


setup(distclass=Package, cmdclass={"build": Build, "build_kernels": BuildKernels, "bdist_wheel": Wheel})
