"""Variables that are set beside threads which read the environment."""

import os
import subprocess
import sys

from monarch_titan import upstream

PROGRAM = f"""
import ctypes, os, subprocess, sys
from monarch_titan import upstream

if sys.argv[1] == "safe":
    upstream.{upstream.make_setenv_safe.__name__}()
libc = ctypes.CDLL(None)
environ = ctypes.c_void_p.in_dll(libc, "environ")
arrays, between = set(), []
for number in range(500):
    os.environ[f"NAME_{{number}}"] = str(number)
    arrays.add(environ.value)
    between.append(libc.malloc(4096))
del os.environ["NAME_7"]
os.putenv("NAME_D", "d")
assert "NAME_D" not in os.environ
libc.setenv(b"NAME_C", b"c", 1)
os.environ.update(NAME_8="eight", NAME_LAST="last")
print(len(arrays), subprocess.check_output("echo $NAME_7 $NAME_8 $NAME_499 $NAME_C $NAME_LAST", shell=True, text=True))
"""


def arrays(mode):
    count, *values = subprocess.check_output([sys.executable, "-c", PROGRAM, mode], text=True, timeout=60).split()
    assert values == ["eight", "499", "c", "last"]
    return int(count)


def test_new_variables_do_not_move_the_array_that_getenv_reads():
    assert arrays("plain") > 1, "This C library keeps its array. Once all supported ones do: delete make_setenv_safe()."
    assert arrays("safe") == 1


def test_variables_are_set_only_for_a_block(monkeypatch):
    monkeypatch.setenv("KEPT", "before")
    with upstream.variables_set({"KEPT": "within", "ADDED": "within"}):
        assert os.environ["KEPT"] == os.environ["ADDED"] == "within"
    assert os.environ["KEPT"] == "before" and "ADDED" not in os.environ
