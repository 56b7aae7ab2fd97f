"""Setup for the tests that need TorchTitan 0.4. An environment with 0.3 collects none of them."""

from __future__ import annotations

from monarch_titan import titan

if titan.version() == "v4":
    titan.install_cpu_device()  # before a test imports TorchTitan
else:
    collect_ignore_glob = ["test_*.py"]
