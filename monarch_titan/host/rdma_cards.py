"""Find the RDMA cards of this host that libibverbs cannot open. NCCL and RCCL skip them silently, and may use TCP."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from monarch_titan.host.processes import describe_exit
from monarch_titan.runtime.timeouts import GPU_CHECK_SECONDS

LIBRARY = "libibverbs.so.1"
DEVICE_FILES = Path("/dev/infiniband")

PROVIDERS = {"bnxt_en": "bnxt_re", "mlx4_core": "mlx4", "mlx5_core": "mlx5", "i40e": "irdma", "ice": "irdma"}
"""Kernel driver -> its provider in libibverbs, where their names differ."""


class RdmaCard(NamedTuple):
    """A card with an active port."""

    name: str
    driver: str
    accessible: bool
    """Whether this process may open its device file. A container or a job may get only some cards."""


def rdma_fault() -> str:
    """Describe the cards that NCCL would use but cannot open, or return an empty string.

    Cards without a device file are reported only if no card has one, because then nothing but TCP is left.
    """
    if not (cards := list(_wanted_cards())):
        return ""
    if accessible := [card for card in cards if card.accessible]:
        faults = _try_to_open(accessible)
    else:
        faults = dict.fromkeys(cards, f"no device file in {DEVICE_FILES} can be opened")
    groups: dict[tuple[str, str], list[str]] = {}
    for card, reason in faults.items():
        groups.setdefault((card.driver, reason), []).append(card.name)
    if not groups:
        return ""
    causes = (f"{', '.join(names)} (kernel driver {driver}): {reason}" for (driver, reason), names in groups.items())
    working = ", ".join(card.name for card in accessible if card not in faults)
    result = f"have only {working}" if working else "use TCP"
    return f"libibverbs cannot open {'; '.join(causes)}. Collectives between hosts {result}"


def _wanted_cards() -> Iterator[RdmaCard]:
    """Yield the cards with an active port, unless NCCL's variables exclude them."""
    if os.environ.get("NCCL_IB_DISABLE") == "1" or os.environ.get("NCCL_NET", "").lower() == "socket":
        return
    classes = Path(os.environ.get("SYSFS_PATH", "/sys"), "class")  # libibverbs reads the same variable
    files = {_read(path): DEVICE_FILES / path.parent.name for path in classes.glob("infiniband_verbs/*/ibdev")}
    for folder in sorted(classes.glob("infiniband/*")):
        if _is_selected(folder.name) and any(_read(port).endswith("ACTIVE") for port in folder.glob("ports/*/state")):
            driver = folder / "device" / "driver"
            name = driver.resolve().name if driver.exists() else "unknown"
            yield RdmaCard(folder.name, name, folder.name in files and _can_open(files[folder.name]))


def _is_selected(card: str) -> bool:
    """Return whether ``NCCL_IB_HCA`` allows a card. It lists prefixes, or names after ``=``; ``^`` inverts it."""
    value = os.environ.get("NCCL_IB_HCA", "")
    listed = value.removeprefix("^")
    names = [entry.partition(":")[0] for entry in listed.removeprefix("=").split(",") if entry]
    matches = card in names if listed.startswith("=") else card.startswith(tuple(names))
    return not names or matches != value.startswith("^")


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="ascii").strip()
    except OSError:  # the card is being reset or removed
        return ""


def _can_open(path: Path) -> bool:
    with contextlib.suppress(OSError):  # a cgroup refuses a device only when it is opened
        os.close(os.open(path, os.O_RDWR))
        return True
    return False


def _try_to_open(cards: list[RdmaCard]) -> dict[RdmaCard, str]:
    """Return the reason for each card that does not open. A provider may crash or hang, so another process tries."""
    command = [sys.executable, "-m", __name__]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=GPU_CHECK_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        return dict.fromkeys(cards, f"no answer within {GPU_CHECK_SECONDS:g} s")
    if done.returncode:
        cause = done.stderr.strip().rpartition("\n")[2] if done.returncode > 0 else describe_exit(done.returncode)
        return dict.fromkeys(cards, cause)
    errors = dict(re.findall(r"^card (\S+) (\d+)$", done.stdout, re.MULTILINE))
    return {card: _reason(card, errors.get(card.name), done.stderr) for card in cards if errors.get(card.name) != "0"}


def _reason(card: RdmaCard, error: str | None, warnings: str) -> str:
    """Explain a card for which libibverbs has returned an error number, or that it has not listed."""
    provider = f"lib{PROVIDERS.get(card.driver, card.driver)}"
    if error is not None:
        return f"the provider {provider} fails: {os.strerror(int(error))}"
    refusal = rf"Driver (\S+) (does not support the kernel ABI .*) for device \S*/{re.escape(card.name)}$"
    if found := re.search(refusal, warnings, re.MULTILINE):
        return f"the provider lib{found[1]} {found[2]}"
    return f"the provider {provider} is missing, or too old for this card"


def _open_all() -> None:
    """Print each card that libibverbs lists, with the error number of opening it, or 0."""
    try:
        library = ctypes.CDLL(LIBRARY, use_errno=True)
    except OSError as error:
        sys.exit(str(error))
    library.ibv_get_device_list.restype = ctypes.POINTER(ctypes.c_void_p)
    library.ibv_get_device_name.restype = ctypes.c_char_p
    library.ibv_open_device.restype = ctypes.c_void_p
    count = ctypes.c_int()
    devices = library.ibv_get_device_list(ctypes.byref(count))
    for device in map(ctypes.c_void_p, devices[: count.value]):
        number = 0 if library.ibv_open_device(device) else ctypes.get_errno() or errno.EIO
        print("card", library.ibv_get_device_name(device).decode(), number)


if __name__ == "__main__":
    _open_all()
