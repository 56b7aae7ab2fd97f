"""Code in a new interpreter, without this process's settings for Monarch."""

import functools
import os
import subprocess
import sys


@functools.cache
def python(code, **environment):
    """Return the output of code in a new interpreter."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("HYPERACTOR_")} | environment
    done = subprocess.run(
        [sys.executable, "-c", code], env=env, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()
