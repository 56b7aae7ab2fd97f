"""Files for TorchTitan 0.1 and 0.2 that hold every key."""

import pytest

from tests.support import ROOT
from tests.support.titan import MINOR

FILES = ROOT / "tests/support/legacy_files"
OLD_FLUX = pytest.mark.until(3, "later releases have Flux only as a function of torchtitan_recipes")


def legacy_file(name, folder):
    """Return a copy of a file, without the values for which the installed release has nothing."""
    text = (FILES / f"{name}.toml").read_text(encoding="utf-8")
    if MINOR > 3:
        text = text.replace("eager", "inductor").replace('"memory_budget"', '"full"')
    (copy := folder / f"{name}.toml").write_text(text, encoding="utf-8")
    return copy
