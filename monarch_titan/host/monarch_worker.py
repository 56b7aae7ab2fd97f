"""Monarch's worker on a host, which starts and stops processes for the controller."""

import os
import sys
import threading

from monarch_titan import upstream
from monarch_titan.host.processes import end_with_parent
from monarch_titan.runtime import stop_signals


def main(address: str, guarded: str) -> None:
    """Serve at an address such as ``tls://10.0.0.7:41439`` until the host agent exits.

    Args:
        guarded: the descriptor of a pipe, which is closed once other users are kept out.
    """
    end_with_parent()
    stop_signals.defer_to_owner()
    from monarch.actor import run_worker_loop_forever

    upstream.refuse_messages()
    threading.Thread(target=_guard, args=[address, int(guarded)], daemon=True).start()
    run_worker_loop_forever(address=upstream.worker_address(address), ca="trust_all_connections")


def _guard(address: str, guarded: int) -> None:
    """End this process if it cannot keep other users out."""
    try:
        upstream.guard_worker(address)
    except OSError as error:
        print(f"Monarch's worker cannot close its socket to other users: {error}", file=sys.stderr, flush=True)
        os._exit(1)
    os.close(guarded)


if __name__ == "__main__":
    main(*sys.argv[1:])
