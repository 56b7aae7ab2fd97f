"""The package's messages, read from its source for ``docs/reference/troubleshooting.md``.

Variable parts become ``...``.
"""

from __future__ import annotations

import ast
import functools
import re

from tests.support import ROOT

PACKAGE = ROOT / "monarch_titan"

FAILURES = {
    *("RunFailed", "_fail", "_fail_with", "ReplicaFailure", "ActorDied"),
    *("LaunchError", "JobEnded", "NoCapacity", "HostsLost", "HostsUnfit"),
    *("CheckpointCorrupt", "NoRoom", "NoCodeObjects", "DriverError"),
    *("CallbackFailed", "FloatingPointError", "RuntimeError", "TimeoutError", "TooManyFailedCommits", "StateIsWrong"),
}
"""Exceptions and functions whose message reaches the user as the cause of a failure."""

WITHOUT_ADVICE = {
    "hosts ... and ...: ...",  # wraps another message
    "..., log: ...",  # wraps another message
    "a process that is a rank of one job cannot pretend to be a rank of another",  # an internal invariant
}


def _text(node: ast.AST) -> str:
    """Return the text of a string literal, or "" for any other node."""
    if isinstance(node, ast.JoinedStr):
        return "".join(_text(part) or "..." for part in node.values)
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def scan(source: str) -> tuple[set[str], set[str]]:
    """Return all strings except docstrings, and the failure messages among them.

    A failure message describes a hang, or is a literal argument of one of ``FAILURES``.
    """
    strings, failures, nodes = set(), set(), [ast.parse(source)]
    while nodes:
        node = nodes.pop()
        if isinstance(node, ast.Call) and getattr(node.func, "id", getattr(node.func, "attr", "")) in FAILURES:
            failures.update(map(_text, [*node.args, *(keyword.value for keyword in node.keywords)]))
        if text := _text(node):
            strings.add(text)
        elif not (isinstance(node, ast.Expr) and _text(node.value)):
            nodes.extend(ast.iter_child_nodes(node))
    return strings, (failures - {""}) | {text for text in strings if text.startswith("it hung: ")}


@functools.cache
def _package() -> tuple[set[str], set[str]]:
    strings, failures = zip(*(scan(path.read_text()) for path in PACKAGE.rglob("*.py")), strict=True)
    return set().union(*strings), set().union(*failures) - WITHOUT_ADVICE


def _quotes(page: str) -> list[str]:
    """Return the parts of messages in the first column of a page's tables."""
    return [quote for cell in re.findall(r"^\| (.*?) \|", page, re.M) for quote in re.findall(r"`(.*?)`", cell)]


def unlisted(page: str) -> list[str]:
    """Return the failure messages that the page does not quote."""
    quotes, (_, failures) = _quotes(page), _package()
    return sorted(message for message in failures if not any(quote in message for quote in quotes))


def outdated(page: str) -> list[str]:
    """Return the page's quotes that are not in the package."""
    strings, _ = _package()
    return [quote for quote in _quotes(page) if not any(quote in text for text in strings)]
