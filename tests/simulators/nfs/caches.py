"""What the imitated server knows of its files, and what each imitated host remembers of them."""

from __future__ import annotations

import errno
import os
import stat
import time
from dataclasses import dataclass, field
from os import listdir, lstat  # the real ones, which the imitation replaces only in os

NAME_SECONDS = 30
ATTRIBUTE_SECONDS = 3


def error(number):
    return OSError(number, os.strerror(number))


class StaleError(Exception):
    """A host has asked the server about a file that no longer exists."""


@dataclass
class Attributes:
    """A host's memory of a file's attributes."""

    expiry: float
    old: os.stat_result | None = None
    """Set when another host changes the file. Until then, the real attributes are the remembered ones."""


@dataclass
class Names:
    """A host's memory of a folder. A name that it found missing has None."""

    expiry: float
    nodes: dict[str, Node | None] = field(default_factory=dict)
    listed: bool = False


@dataclass(eq=False)
class Node:
    """A file or folder on the server. Like an NFS handle, it follows a rename."""

    kind: int
    links: list[tuple[Node | None, str]] = field(default_factory=list)
    deleted_by: str | None = None
    attributes: dict[str, Attributes] = field(default_factory=dict)
    names: dict[str, Names] = field(default_factory=dict)

    def path(self):
        if not self.links:
            raise StaleError
        folder, name = self.links[-1]
        return f"{folder.path()}/{name}" if folder else name


class Caches:
    """The caches of all hosts. The caller holds a lock."""

    def __init__(self, root):
        self.root = Node(stat.S_IFDIR, [(None, root)])
        self.advanced = 0.0
        self._by_inode = {}

    def now(self):
        return time.monotonic() + self.advanced

    def on_server(self, folder, name):
        """Return the node that has a name now, or None."""
        try:
            found = lstat(f"{folder.path()}/{name}")
        except FileNotFoundError:
            return None
        node = self._by_inode.get(found.st_ino)
        if node is None or node.deleted_by or node.kind != stat.S_IFMT(found.st_mode):  # inode numbers are reused
            node = self._by_inode[found.st_ino] = Node(stat.S_IFMT(found.st_mode))
        node.links = [*(link for link in node.links if link != (folder, name)), (folder, name)]
        return node

    def remove(self, host, node, folder, name):
        """Note that a node has lost a name."""
        node.links.remove((folder, name))
        if not node.links:
            node.deleted_by = host

    def names(self, host, folder):
        names = folder.names.get(host)
        if names is None or names.expiry <= self.now():
            names = folder.names[host] = Names(self.now() + NAME_SECONDS)
        return names

    def look_up(self, host, folder, name, fresh=False):
        """Return the node that a host finds under a name, or None."""
        if folder.kind != stat.S_IFDIR:
            raise error(errno.ENOTDIR)
        nodes = self.names(host, folder).nodes
        if fresh or name not in nodes:
            node = nodes[name] = self.on_server(folder, name)
            if node:
                self.attributes(host, node)
        return nodes[name]

    def listing(self, host, folder):
        """Return the names and nodes that a host finds in a folder."""
        names = self.names(host, folder)
        if not names.listed:
            for name in listdir(folder.path()):
                self.look_up(host, folder, name)
            names.listed = True
        return {name: node for name, node in names.nodes.items() if node}

    def attributes(self, host, node):
        attributes = node.attributes.get(host)
        if attributes is None or attributes.expiry <= self.now():
            seconds = NAME_SECONDS if node.kind == stat.S_IFDIR else ATTRIBUTE_SECONDS
            attributes = node.attributes[host] = Attributes(self.now() + seconds)
        return attributes

    def refresh(self, host, node):
        node.names.pop(host, None)
        node.attributes.pop(host, None)
        self.attributes(host, node)

    def before_change(self, host, node):
        """Leave the other hosts with the attributes that a node has before this host changes it."""
        for other, attributes in node.attributes.items():
            if other == host:
                attributes.old = None
            elif attributes.old is None and node.links:
                attributes.old = lstat(node.path())
