"""The process of the command, as ``monarch-titan`` or ``python -m monarch_titan``."""

import atexit
import contextlib
import gc
import io
import os
import signal
import sys
from typing import NoReturn

from monarch_titan.runtime import entry_point

FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def run() -> NoReturn:
    """Run the command, and exit without freeing the libraries' modules, which would take seconds."""
    from monarch_titan.cli.main import main

    entry_point.ends_with_its_run = True
    code = main()
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # or Ctrl-C in an exit handler would print a traceback
    with contextlib.suppress(OSError):  # Python's own exit reports that the output is lost
        print(end="", flush=True)
        atexit.register(_exit_at_once, code)  # Python calls it first, once all threads have ended
    sys.exit(code)


def _exit_at_once(code: int) -> NoReturn:
    """Run the other exit handlers, flush all open files and end the process."""
    atexit.unregister(_exit_at_once)
    atexit._run_exitfuncs()
    for file in [each for each in gc.get_objects() if type(each) in FILES]:
        with contextlib.suppress(OSError, ValueError):  # it is closed
            file.flush()
    os._exit(code)


if __name__ == "__main__":
    if not sys.flags.safe_path:
        del sys.path[0]  # python -m has put the working folder there, which is only for the commands that load a job
    run()
