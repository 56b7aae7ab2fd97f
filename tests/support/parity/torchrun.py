"""The reference: one rank of torchrun, which trains each project with TorchTitan's own ``main``, in a fork.

Its argument is JSON: folder -> patterns. monarch_titan only lets TorchTitan run on a CPU.
"""

import json
import multiprocessing
import os
import sys

from monarch_titan.titan import compat, installed
from tests.support.programs import titan_main


def on_cpu():
    from tests.support.parity.projects import project

    config = project()
    installed.cpu().adapt_to_device(config)
    return config


def train(folder, patterns):
    os.chdir(folder)
    os.environ["PATTERNS"] = patterns
    sys.argv[1:] = ["--module", __spec__.name, "--config", "on_cpu"]
    titan_main.main()
    assert "monarch_titan.training.trainer" not in sys.modules


if __name__ == "__main__":
    compat.install_cpu_device()
    compat.skip_final_sleep()
    import tests.support.parity.kit  # noqa: F401 (once for all forks)

    for project in json.loads(sys.argv[1]).items():
        fork = multiprocessing.get_context("fork").Process(target=train, args=project)
        fork.start()
        fork.join()
