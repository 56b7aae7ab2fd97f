"""The name of ``tests/integration/tiny.py`` in the runs that releases have stored on TorchTitan 0.4."""

from tests.integration import tiny


def llama3():
    config = tiny.llama3()
    config.torchtitan.module = __name__
    return config
