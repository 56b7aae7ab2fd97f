"""The CPU kernels make no out-of-bounds accesses and have no undefined behaviour.

They run under AddressSanitizer, which also guards torch's allocations, and UndefinedBehaviorSanitizer. The first report
ends the process; mistakes.py checks that it does. The interpreters check the accesses of the GPU code.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.kernels import builds

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Build the sanitized library and return the environment for a process that uses it."""
    if not builds.has_compiler():
        pytest.skip("there is no C++ compiler to build the kernels with")
    runtime = builds.sanitizer_runtime()
    if runtime is None:
        pytest.skip("the C++ compiler comes without AddressSanitizer")
    folder = tmp_path_factory.mktemp("sanitized")
    builds.BUILD["build_cpu"](folder, builds.SANITIZERS)
    return os.environ | {
        "MONARCH_TITAN_TEST_LIBRARIES": str(folder),
        "LD_PRELOAD": str(runtime),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        # Python and torch leak at exit. Allocation traces and a large quarantine would slow down torch's import.
        "ASAN_OPTIONS": "detect_leaks=0:malloc_context_size=0:quarantine_size_mb=16",
        "UBSAN_OPTIONS": "print_stacktrace=1",
    }


def run(environment: dict[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


REDUNDANT = (
    "every_bf16",
    "numbers_of_ranks",
    "number_of_threads",
    "(int8 and (any_length or reductions or without_torch))",
)
"""``-k`` patterns of tests that only try other values with the same access patterns."""


@pytest.mark.not_in_ci
def test_kernel_tests_run_clean(environment):
    tests = [str(Path(__file__).with_name(name)) for name in ("test_kernels.py", "mistakes.py")]
    plugins = ("-p", "no:cacheprovider", "-p", "pytest_timeout")
    done = run(environment, "-m", "pytest", "-q", *plugins, "-k", f"not ({' or '.join(REDUNDANT)})", *tests)
    assert done.returncode == 0, (done.stdout + done.stderr)[-5000:]
    assert "skipped" not in done.stdout
