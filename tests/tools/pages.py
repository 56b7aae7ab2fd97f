"""Pages that say what docstrings say: ``python -m tests.tools.pages`` writes them, and a test compares them.

They list all options, releases of TorchTitan, folders and failure messages.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import json
import textwrap
from collections.abc import Iterator
from typing import Any

from monarch_titan.installation.titan_releases import RELEASES
from monarch_titan.options.data import Source
from monarch_titan.options.sections import Base, FaultTolerance, Float8Comm, Monarch
from tests.support import ROOT, messages
from tests.support.layers import LAYERS

PACKAGE = ROOT / "monarch_titan"
SECTIONS = {
    "monarch": Monarch,
    "fault_tolerance": FaultTolerance,
    "float8_comm": Float8Comm,
    "torchtitan": Base,
}
INTRODUCTION = """# Options

The options of this package's sections, with their defaults. Each is a key of a TOML file, `section.option=value` on the
command line of `monarch-titan`, and `--section.option value` on that of TorchTitan 0.3. TorchTitan's sections keep
their options. [Configuration](configuration.md) has `extends` and `activation_checkpoint.mode`, and [Data](data.md) has
the options of `[dataloader]`. `checkpoint.folder` may be the URL of a [bucket](buckets.md).
"""


def _sentences(text: str) -> str:
    """A docstring as Markdown, on one line."""
    return " ".join(textwrap.dedent(text).split()).replace("``", "`").replace("|", "\\|")


def _documented(section: type) -> dict[str, str]:
    """Field -> the docstring below it."""
    (cls,) = ast.parse(textwrap.dedent(inspect.getsource(section))).body
    assert isinstance(cls, ast.ClassDef)
    found = {}
    for field, text in zip(cls.body, cls.body[1:], strict=False):
        if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr) and isinstance(text.value, ast.Constant):
            found[ast.unparse(field.target)] = _sentences(str(text.value.value))
    return found


def _rows(path: str, section: Any) -> Iterator[str]:
    documented, below = _documented(type(section)), []
    for field in (each for each in dataclasses.fields(section) if not each.name.startswith("_")):
        value = getattr(section, field.name)
        if dataclasses.is_dataclass(value):
            below.append((f"{path}.{field.name}", value))
        else:
            default = "" if value is None else f"`{json.dumps(value)}`"
            yield f"| `{field.name}` | {default} | {documented.get(field.name, '')} |"
    for name, value in below:
        yield ""
        yield f"### `[{name}]`"
        yield ""
        yield from _head(value)
        yield from _rows(name, value)


def _head(section: Any) -> list[str]:
    return [_sentences(inspect.getdoc(section) or ""), "", "| option | default | description |", "|---|---|---|"]


def options() -> str:
    """``docs/reference/options.md``."""
    lines = [INTRODUCTION]
    for name, section in SECTIONS.items():
        lines += [f"## `[{name}]`", "", *_head(section()), *_rows(name, section()), ""]
    lines += ["## `[[data.sources]]`", "", *_head(Source(path="")), *_rows("data.sources", Source(path="")), ""]
    return "\n".join(lines)


def folders() -> str:
    """A table of the package's folders, from the top down."""
    lines = ["| folder | purpose |", "|---|---|"]
    for room in (room for layer in LAYERS for room in layer):
        if (file := PACKAGE / room / "__init__.py").exists():
            summary = ast.get_docstring(ast.parse(file.read_text())).splitlines()[0]
            lines.append(f"| `{room}/` | {_sentences(summary)} |")
    return "\n".join(lines)


def _with_tables(name: str, *tables: str) -> str:
    """A page with other tables between its marks."""
    mark = "python -m tests.tools.pages -->\n"
    first, *parts = (ROOT / "docs" / name).read_text().split(mark)
    ends = (part[part.index("<!-- end -->") :] for part in parts)
    return first + "".join(f"{mark}{table}\n{end}" for table, end in zip(tables, ends, strict=True))


def architecture() -> str:
    """``docs/contributing/architecture.md``, with the current folders."""
    return _with_tables("contributing/architecture.md", folders())


def torchtitan() -> str:
    """``docs/reference/torchtitan.md``, with the table of releases."""
    lines = ["| TorchTitan | needs torch | tested with torch | extra | layout of weights |", "|---|---|---|---|---|"]
    for each in reversed(RELEASES):
        torch = f"{each.oldest_torch} or newer | {each.tested_torch}"
        lines.append(f"| {each.version} | {torch} | `titan{each.minor}` | that of TorchTitan 0.{each.weights} |")
    moved = []
    for each in (each for each in RELEASES if each.moved_options):
        rows = (f"| `{old}` | `{new}` |" for old, new in each.moved_options.items() if not old.startswith("profiler."))
        moved.append("\n".join([f"| TorchTitan 0.{each.minor - 1} | {each.name} |", "|---|---|", *rows]))
    return _with_tables("reference/torchtitan.md", "\n".join(lines), "\n\n".join(moved))


def errors() -> str:
    """``troubleshooting.md``, with a new row for each unlisted failure message. Write its advice on the page."""
    page = (ROOT / "docs/reference/troubleshooting.md").read_text()
    return page + "".join(f"| `{_sentences(message)}` |  |\n" for message in messages.unlisted(page))


PAGES = {
    "reference/options.md": options,
    "contributing/architecture.md": architecture,
    "reference/torchtitan.md": torchtitan,
    "reference/troubleshooting.md": errors,
}

if __name__ == "__main__":
    for name, page in PAGES.items():
        (ROOT / "docs" / name).write_text(page())
