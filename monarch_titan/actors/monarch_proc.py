"""The main module of a Monarch proc that no fork server starts: Monarch's own, with the run's handling of SIGTERM."""

import multiprocessing
import signal

from monarch_titan import upstream
from monarch_titan.control import sigterm


def main() -> None:
    """Serve until Monarch stops this proc."""
    sigterm.defer_to_owner()
    # As in Monarch's own main: data loaders must not be forked from a process with Monarch's threads.
    multiprocessing.set_start_method("forkserver", force=True)
    try:
        upstream.monarch_bootstrap_main()
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # Monarch sends it if a thread keeps this process from exiting


if __name__ == "__main__":
    main()
