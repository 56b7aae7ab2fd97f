"""The released name of ``host_agent``, which queued jobs of an earlier version run with ``python -m``."""

import runpy

if __name__ == "__main__":
    runpy.run_module("monarch_titan.actors.host_agent", run_name="__main__", alter_sys=True)
