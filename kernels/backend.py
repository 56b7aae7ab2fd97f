"""setuptools' build backend, extended to compile GPU kernels into a wheel on request.

``pip install .`` compiles only the CPU kernels; GPU kernels are compiled on first use. ``make wheel`` passes the
setting ``gpus=all``. It can also name architectures: ``pip install -C gpus=gfx942 .``.

Unlike PEP 517 says, a wheel does not reuse the metadata that was prepared for pip. That pins the installed torch (see
setup.py), but ``pip wheel`` and pip's cache carry the wheel to other environments.
"""

from __future__ import annotations

import os
from typing import Any

from setuptools import build_meta
from setuptools.build_meta import *  # noqa: F403

GPUS = "MONARCH_TITAN_GPUS"
"""Environment variable that passes the setting to setup.py."""

COMPILERS = ("ziglang==0.17.*", "nvidia-cuda-nvcc==13.5.*")
"""GPU compilers, 700 MB in total. Must match the ``kernels`` extra in pyproject.toml."""


def get_requires_for_build_wheel(config_settings: dict[str, Any] | None = None) -> list[str]:
    return [*build_meta.get_requires_for_build_wheel(config_settings), *(COMPILERS if _gpus(config_settings) else ())]


def build_wheel(
    wheel_directory: str, config_settings: dict[str, Any] | None = None, metadata_directory: str | None = None
) -> str:
    os.environ[GPUS] = _gpus(config_settings)
    return build_meta.build_wheel(wheel_directory, config_settings)


def build_editable(
    wheel_directory: str, config_settings: dict[str, Any] | None = None, metadata_directory: str | None = None
) -> str:
    return build_meta.build_editable(wheel_directory, config_settings)


def _gpus(config_settings: dict[str, Any] | None) -> str:
    return str((config_settings or {}).get("gpus", ""))
