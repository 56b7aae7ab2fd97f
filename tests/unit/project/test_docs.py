"""The manual: pages made from docstrings are of today, links lead somewhere, and code in it is code."""

import ast
import re
import tomllib

import pytest

from tests.bench.__main__ import BENCHES
from tests.support import ROOT, messages
from tests.tools.pages import PAGES

PATTERNS = "*.md", "docs/**/*.md", "recipes/*.md", "kernels/*.md", "tests/bench/*.md"
MANUAL = sorted(page for pattern in PATTERNS for page in ROOT.glob(pattern))


@pytest.mark.parametrize("name", PAGES)
def test_page_says_what_the_docstrings_say(name):
    assert (ROOT / "docs" / name).read_text() == PAGES[name](), "write it again: python -m tests.tools.pages"


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: page.name)
def test_links_lead_somewhere(page):
    for link in re.findall(r"\]\((?!https?:)([^)]*)\)", page.read_text()):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        assert target.exists(), path
        headings = re.findall(r"^#+ (.*)", target.read_text(), re.MULTILINE) if anchor else []
        known = {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
        assert not anchor or anchor in known, link


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: page.name)
def test_python_in_it_is_python(page):
    for code in re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL):
        ast.parse(code)


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: page.name)
def test_examples_for_clusters_say_how_many_gpus_of_a_host_they_use(page):
    for text in re.findall(r"```toml\n(.*?)```", page.read_text(), re.DOTALL):
        monarch = tomllib.loads(text).get("monarch", {})
        if monarch.get("scheduler") in ("slurm", "ssh", "kubernetes", "skypilot"):
            assert monarch.get("procs_per_host") == 8, text


def test_every_failure_message_has_advice():
    rows = [row for row in PAGES["reference/troubleshooting.md"]().splitlines() if re.search(r"\| *\|$", row)]
    assert rows == [], "run python -m tests.tools.pages, and write the advice in docs/reference/troubleshooting.md"
    assert "the lighthouse cannot be started: ..." in messages.unlisted("")


def test_quoted_messages_are_in_the_code():
    page = (ROOT / "docs/reference/troubleshooting.md").read_text()
    assert messages.outdated(page + "| `a removed message` | advice |") == ["a removed message"]


def test_every_option_is_described():
    assert [row for row in PAGES["reference/options.md"]().splitlines() if row.endswith("|  |")] == []


def test_pages_that_the_code_names_exist():
    files = [path for folder in ("monarch_titan", "configs", "recipes") for path in (ROOT / folder).rglob("*.*")]
    texts = (path.read_text() for path in files if path.suffix in (".py", ".toml", ".yaml"))
    named = {name for text in texts for name in re.findall(r"docs/[\w/]+\.md", text)}
    assert "docs/reference/sync_steps.md" in named
    assert [name for name in named if not (ROOT / name).exists()] == []


def test_only_the_upgrade_page_tells_what_has_changed_between_releases():
    pages = [page for page in MANUAL if page.name not in ("upgrading.md", "CHANGELOG.md")]
    history = re.compile(r"\b(since|before|until) (version |release )?0\.\d\.0", re.IGNORECASE)
    assert [page.name for page in pages if history.search(page.read_text())] == []


def test_a_page_cites_each_benchmark():
    manual = "".join(page.read_text() for page in MANUAL if page.name != "CHANGELOG.md")
    assert [name for name in BENCHES if not re.search(rf"make bench-{name.replace('_', '-')}\b", manual)] == []


def test_index_leads_to_every_file_of_the_manual():
    docs = ROOT / "docs"
    linked = {docs / link for link in re.findall(r"\]\(([^)#]+)", (docs / "README.md").read_text())}
    files = {path for path in docs.rglob("*.*") if path.suffix != ".pyc"}
    assert files - linked == {docs / "README.md"}
