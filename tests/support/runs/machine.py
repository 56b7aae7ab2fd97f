"""The machine on which real runs train: with many cores, another time zone than the tests', and a group's umask."""

from __future__ import annotations

import functools
import os
import shutil
import subprocess

from tests.support import ROOT

CORES = 96
UMASK = 0o002

SOURCE = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sched.h>
#include <unistd.h>

int sched_getaffinity(pid_t pid, size_t bytes, cpu_set_t *cores) {
    CPU_ZERO_S(bytes, cores);
    for (int number = 0; number < CORES; number++) CPU_SET_S(number, bytes, cores);
    return 0;
}

long sysconf(int name) {
    static long (*real)(int);
    if (name == _SC_NPROCESSORS_ONLN) return CORES;
    if (!real) real = dlsym(RTLD_NEXT, "sysconf");
    return real(name);
}
"""


@functools.cache
def variables() -> dict[str, str]:
    """Return the variables that make a process see that machine. Without a C compiler, it sees the real cores."""
    zone = {"TZ": "IST-5:30", "TORCHINDUCTOR_COMPILE_THREADS": "2"}
    if (compiler := shutil.which("cc")) is None:
        return zone
    library = ROOT / "build" / f"cores_{CORES}.so"
    if not library.exists():
        library.parent.mkdir(exist_ok=True)
        own = library.with_suffix(f".{os.getpid()}")  # the tests' workers build it at the same time
        command = [compiler, "-shared", "-fPIC", f"-DCORES={CORES}", "-x", "c", "-", "-o", str(own), "-ldl"]
        subprocess.run(command, input=SOURCE, text=True, check=True, timeout=120)
        own.rename(library)
    return zone | {"LD_PRELOAD": " ".join([str(library), *os.environ.get("LD_PRELOAD", "").split()])}
