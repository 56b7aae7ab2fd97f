"""Run Python with one GPU of the stand-in: ``python -m tests.simulators.cuda -m MODULE``."""

import os
import sys

from tests.simulators.cuda.build import environment

os.execve(sys.executable, [sys.executable, *sys.argv[1:]], os.environ | environment(1))
