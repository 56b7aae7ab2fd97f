import os

import pytest


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """Puts a shell script in the place of a command."""
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def commands(name, script):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    return commands
