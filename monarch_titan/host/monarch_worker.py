"""Monarch's worker on a host, which starts and stops processes for the controller."""

import sys

from monarch_titan import upstream
from monarch_titan.host.processes import end_with_parent
from monarch_titan.runtime import stop_signals


def main(address: str) -> None:
    """Serve at an address such as ``tcp://10.0.0.7:41439`` until the host agent exits."""
    end_with_parent()
    stop_signals.defer_to_owner()
    from monarch.actor import run_worker_loop_forever

    run_worker_loop_forever(address=upstream.worker_address(address), ca="trust_all_connections")


if __name__ == "__main__":
    main(sys.argv[1])
