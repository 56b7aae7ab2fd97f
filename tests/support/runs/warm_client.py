"""Stands in for a Python module that runs as a fork of the warm process: ``warm_client.py SOCKET MODULE ARGUMENT...``.

The fork server's own client passes on the environment but no arguments, so these go there, and whose host it is on.
"""

import json
import os
import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    client = runpy.run_path(str(Path(__file__).parents[3] / "monarch_titan" / "host" / "forkserver_client.py"))
    os.environ["MONARCH_TITAN_WARM"] = json.dumps([os.getpid(), *sys.argv[1:]])
    client["exit_like_proc"](client["run_proc"](sys.argv[1]))
