"""This host's network interfaces, and those among them that ``monarch.network`` allows."""

from __future__ import annotations

import ipaddress
import re
import socket
from pathlib import Path
from typing import NamedTuple

import psutil


class InterfaceAddress(NamedTuple):
    """One address of a network interface."""

    name: str
    address: str
    megabits: int
    """Speed that the driver reports; 0 if unknown."""


class NoInterface(Exception):
    """This host has no interface that ``monarch.network`` allows. The message lists those that it has."""

    def __init__(self, network: str, interfaces: list[InterfaceAddress]) -> None:
        self.fault = f"monarch.network must match an interface that is up, got {network!r}"
        """The part of the message that is the same on all hosts if the option is wrong."""
        listed = ", ".join(f"{each.name} ({each.address})" for each in interfaces)
        super().__init__(f"{self.fault}; this host has {listed}")


def is_network(text: str) -> bool:
    """Return whether the text is a subnet in CIDR notation or could be the name of an interface."""
    if "/" not in text:
        return re.fullmatch(r"[A-Za-z_][\w.:-]{0,14}", text) is not None
    try:
        ipaddress.ip_network(text, strict=False)
    except ValueError:
        return False
    return True


def local_interfaces(control_address: str) -> list[InterfaceAddress]:
    """Return the interfaces that are up and have the kind of address with which this host reaches the controller."""
    down = {name for name, status in psutil.net_if_stats().items() if not status.isup}
    return [
        InterfaceAddress(name, entry.address, _megabits(name))
        for name, entries in psutil.net_if_addrs().items()
        for entry in entries
        if entry.family in (socket.AF_INET, socket.AF_INET6)
        and _kind(entry.address) == _kind(control_address)
        and (name not in down or entry.address == control_address)
    ]


def _kind(address: str) -> tuple[int, bool, bool]:
    parsed = ipaddress.ip_address(address)
    return parsed.version, parsed.is_loopback, parsed.is_link_local


def _megabits(name: str) -> int:
    try:
        return max(0, int(Path("/sys/class/net", name, "speed").read_text(encoding="utf-8")))
    except (OSError, ValueError):
        return 0


def initial_interface(
    interfaces: list[InterfaceAddress], network: str | None, control_address: str
) -> InterfaceAddress:
    """Return the interface that ``monarch.network`` names, else the one to the controller. Raises NoInterface."""
    if network is None:
        unlisted = InterfaceAddress("", control_address, 0)
        return next((each for each in interfaces if each.address == control_address), unlisted)
    subnet = ipaddress.ip_network(network, strict=False) if "/" in network else ()
    matching = [each for each in interfaces if each.name == network or ipaddress.ip_address(each.address) in subnet]
    if not matching:
        raise NoInterface(network, interfaces)
    return max(matching, key=lambda each: each.megabits)
