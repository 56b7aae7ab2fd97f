"""Prints whether each abstract socket in the arguments keeps a connection of another user. It sends nothing."""

import json
import os
import socket
import sys

NOBODY = 65534


def is_admitted(name):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(1)
        try:
            connection.connect(f"\0{name[1:]}")
            while connection.recv(4096):
                pass
        except TimeoutError:
            return True
        except OSError:
            pass
    return False


if __name__ == "__main__":
    os.setuid(NOBODY)
    print(json.dumps([is_admitted(name) for name in sys.argv[1:]]))
