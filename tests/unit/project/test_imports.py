"""Imports point downward, folders import only what they may, and private names stay in upstream/."""

from __future__ import annotations

import ast
import functools
import graphlib
import itertools
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

import pytest

from monarch_titan.options.sections import SECTIONS
from monarch_titan.titan import installed
from monarch_titan.titan.configuration import names
from tests.support import ROOT
from tests.support.layers import LAYERS

PACKAGE = ROOT / "monarch_titan"

RANK = {folder: rank for rank, folders in enumerate(LAYERS) for folder in folders}

FOR_CONTROL = ("monarch_titan.control", "monarch_titan.runtime", "monarch_titan.errors", "psutil")

# Folder -> the only packages and modules it may import besides the standard library.
CONFINED = {
    "controller": ("monarch_titan.controller", *FOR_CONTROL),
    "control": FOR_CONTROL,
    "runtime": ("monarch_titan.runtime",),
}

# Packages that are not named after what they are installed as.
DISTRIBUTIONS = {
    "huggingface_hub": "huggingface-hub",
    "hydra": "hydra-core",
    "monarch": "torchmonarch",
    "opentelemetry": "opentelemetry-sdk",
    "prometheus_client": "prometheus-client",
    "sky": "skypilot",
    "yaml": "pyyaml",
}

# Keys of our own tables, too, and sections that a user's file has on every version.
ALSO_OUR_WORDS = {"loss", "model", "optimizer", "compile", "dataloader"}

UPSTREAM = {"torch", "torchft", "torchtitan", "monarch"}


def layer_of(name: str) -> str:
    """The entry of ``LAYERS`` for a dotted name below monarch_titan."""
    return name.partition(".")[0]


@dataclass(frozen=True)
class Module:
    name: str
    """Below monarch_titan: ``replica.trainer``."""
    tree: ast.Module

    @property
    def folder(self) -> str:
        return layer_of(self.name)

    @functools.cached_property
    def nodes(self) -> list[ast.AST]:
        return list(ast.walk(self.tree))

    @functools.cached_property
    def executed_nodes(self) -> list[ast.AST]:
        return list(walk(self.tree))

    def imports(self, *, for_types: bool = False) -> Iterator[str]:
        """Dotted names of all that is imported when the code runs, inside functions too, or also for types alone."""
        for node in self.nodes if for_types else self.executed_nodes:
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                assert node.level == 0, f"{self.name}: imports are absolute"
                yield from (f"{node.module}.{alias.name}" for alias in node.names)


def walk(tree: ast.AST) -> Iterator[ast.AST]:
    """All nodes that are executed, so not those under ``if TYPE_CHECKING:``."""
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.dump(node.test):
            continue
        yield node
        yield from walk(node)


@functools.cache
def modules() -> list[Module]:
    paths = sorted([*PACKAGE.rglob("*.py"), *PACKAGE.rglob("*.pyi")])
    names = [".".join(path.relative_to(PACKAGE).with_suffix("").parts) for path in paths]
    return [Module(name, ast.parse(path.read_text())) for name, path in zip(names, paths, strict=True)]


def folder_of(imported: str) -> str | None:
    """The folder an import reaches into; the package itself counts as the top layer."""
    top, _, rest = imported.partition(".")
    if top != "monarch_titan":
        return None
    folder = layer_of(rest)
    return folder if folder in RANK else "__init__"


def steps_up() -> set[tuple[str, str]]:
    """All pairs of a module and the folder above it that it imports."""
    return {
        (module.name, folder)
        for module in modules()
        for folder in map(folder_of, module.imports(for_types=True))
        if folder is not None and RANK[folder] < RANK[module.folder]
    }


def test_every_module_belongs_to_a_layer():
    assert {module.folder for module in modules()} <= RANK.keys()


def test_imports_point_downward():
    assert sorted(steps_up()) == []


def imported_modules(module: Module, known: Collection[str]) -> set[str]:
    """The package's modules that one imports, also for types. A folder stands for its ``__init__``."""
    names = [name.partition(".")[2] for name in module.imports(for_types=True) if folder_of(name)]
    homes = ([name, f"{name}.__init__", home := name.rpartition(".")[0], f"{home}.__init__"] for name in names)
    return {next((each for each in places if each in known), "__init__") for places in homes} - {"__init__"}


def circles(modules: Sequence[Module]) -> list[list[str]]:
    """A circle for each folder whose files and subfolders have no order in which all imports point downward."""
    known = {module.name for module in modules}
    folders = defaultdict(graphlib.TopologicalSorter)
    for module in modules:
        for other in imported_modules(module, known) - {module.name}:
            ours = module.name.split(".")
            theirs = other.split(".")
            depth = next(at for at, (one, another) in enumerate(zip(ours, theirs, strict=False)) if one != another)
            folders[tuple(ours[:depth])].add(".".join(ours[: depth + 1]), ".".join(theirs[: depth + 1]))
    found = []
    for order in folders.values():
        try:
            order.prepare()
        except graphlib.CycleError as error:
            found.append(sorted(set(error.args[1])))
    return found


def test_no_folder_has_a_circle_among_its_files_and_subfolders():
    assert circles(modules()) == []


@pytest.mark.parametrize("folder", CONFINED)
def test_folder_imports_only_what_it_may(folder):
    imports = {(module.name, name) for module in modules() if module.folder == folder for name in module.imports()}
    allowed = (*CONFINED[folder], *sys.stdlib_module_names)
    assert sorted((who, what) for who, what in imports if not any(is_in(what, package) for package in allowed)) == []


def is_in(name: str, package: str) -> bool:
    return name == package or name.startswith(f"{package}.")


def test_views_of_a_run_load_no_torch():
    views = ", ".join(f"monarch_titan.monitor.{name}" for name in ("dashboard", "logs", "report", "terminal"))
    assert loaded_by(views) == []


def torchtitan_imports(module: Module) -> list[str]:
    """Imports of TorchTitan or of a version's folder, those for the type checker and by ``import_module`` included."""
    names = []
    for node in module.nodes:
        match node:
            case ast.Import():
                names += [alias.name for alias in node.names]
            case ast.ImportFrom():
                names += [f"{node.module}.{alias.name}" for alias in node.names]
            case ast.Call(args=[ast.Constant(str(name)), *_]) if "import" in ast.unparse(node.func):
                names.append(name)
    return [name for name in names if re.match(r"(torchtitan|monarch_titan\.titan\.v\d)\b", name)]


def torchtitan_options(module: Module) -> list[str]:
    """Reads of ``config.section`` and of ``anything.section.option``, for TorchTitan's sections."""
    options = {
        path for path in installed.options().native_paths() if path.split(".")[0] not in (*SECTIONS, "dump_folder")
    }
    reads = []
    for node in module.nodes:
        match node:
            case ast.Attribute(owner, name) | ast.Call(
                ast.Name("getattr" | "setattr"), [owner, ast.Constant(name), *_]
            ):
                last = getattr(owner, "attr", None) or getattr(owner, "id", "")
                nested = isinstance(owner, ast.Attribute) and f"{last}.{name}" in options
                if nested or (last.endswith("config") and name in options):
                    reads.append(ast.unparse(node))
    return reads


def torchtitan_keys(module: Module) -> list[str]:
    """Reads of TorchTitan's sections, of either version, from a parsed file: ``stored["checkpoint"]`` or ``.get()``."""
    paths = {*(path for path in installed.options().native_paths() if "." in path), *names.RENAMED.values()}
    sections = {path.split(".")[0] for path in paths} - {*SECTIONS, *ALSO_OUR_WORDS}
    reads = []
    for node in module.nodes:
        match node:
            case (
                ast.Subscript(slice=ast.Constant(str(key)))
                | ast.Call(ast.Attribute(attr="get" | "pop" | "setdefault"), [ast.Constant(str(key)), *_])
                | ast.Compare(ast.Constant(str(key)), [ast.In() | ast.NotIn()])
            ) if key.split(".")[0] in sections:
                reads.append(ast.unparse(node))
    return reads


def questions_about_the_release(module: Module) -> list[str]:
    """Uses of the functions that tell which release is installed. ``installation/versions.py`` defines them."""
    attributes = (ast.unparse(node) for node in module.nodes if isinstance(node, ast.Attribute))
    asks = r"(versions\.torchtitan|titan\.moved_names|(titan|installed)\.version$)"
    return [name for name in (*attributes, *module.imports()) if re.search(asks, name)]


@pytest.mark.parametrize("uses", [questions_about_the_release, torchtitan_imports, torchtitan_options, torchtitan_keys])
def test_only_one_folder_knows_torchtitan(uses):
    outside = [module for module in modules() if module.folder != "titan"]
    assert [(module.name, use) for module in outside for use in uses(module)] == []


def private(name: str) -> bool:
    return name.startswith("_") and not name.startswith("__")


def private_imports(module: Module) -> Iterator[str]:
    for imported in module.imports():
        top, *parts = imported.split(".")
        if top in UPSTREAM and any(map(private, parts)):
            yield imported


def foreign_attributes(module: Module) -> Iterator[str]:
    """Private attributes that are made neither in this file, nor by our own base class, nor by the standard library."""
    derived = {ast.unparse(base) for node in module.nodes if isinstance(node, ast.ClassDef) for base in node.bases}
    homes = {name.rpartition(".")[0] for name in module.imports() if name.rpartition(".")[2] in derived}
    homes |= {"monarch_titan.titan.base_adapter"} if module.name.endswith(".trainer") else set()
    bases = [each for each in modules() if f"monarch_titan.{each.name}" in homes]
    own = {name for each in (module, *bases) for node in each.nodes for name in made_by(node)}
    own.add("_replace")  # a public method of named tuples
    for node in module.nodes:
        if isinstance(node, ast.Attribute) and private(node.attr) and node.attr not in own:
            of = ast.unparse(node.value)
            if of.split(".")[0] not in sys.stdlib_module_names:
                yield f"{of}.{node.attr}"


def made_by(node: ast.AST) -> Iterator[str]:
    """The names a node gives to something of this file: definitions, and attributes of ``self``."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        yield node.name
    elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
        yield node.id
    elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
        yield node.attr


def test_only_upstream_touches_private_names():
    for module in modules():
        if module.folder != "upstream" and module.name not in ("titan.compat", "titan.v3.compat", "titan.v4.compat"):
            assert sorted({*private_imports(module), *foreign_attributes(module)}) == [], module.name


def test_what_is_imported_is_declared():
    project = tomllib.loads((PACKAGE.parent / "pyproject.toml").read_text())["project"]
    extras = (
        project["optional-dependencies"][name]
        for name in ("float8", "kubernetes", "prometheus", "skypilot", "transformers")
    )
    needed = [*project["dependencies"], *itertools.chain(*extras)]
    declared = {re.match(r"[\w-]+", requirement)[0] for requirement in needed}
    imported = {name.split(".")[0] for module in modules() for name in module.imports()}
    foreign = imported - sys.stdlib_module_names - {"monarch_titan", "grain"}  # only TorchTitan 0.4 needs and brings it
    assert {DISTRIBUTIONS.get(name, name) for name in foreign} <= declared


def loaded_by(names: str) -> list[str]:
    """The large libraries that a new process has loaded after importing some modules."""
    code = f"import sys, {names}; print(*{UPSTREAM} & set(sys.modules))"
    return subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60).split()


def test_host_agent_loads_neither_torch_nor_monarch():
    assert loaded_by("monarch_titan.host.host_agent") == []


def test_importing_the_package_loads_neither_torch_nor_monarch():
    assert loaded_by("monarch_titan, monarch_titan.cli.main, monarch_titan.config.loader") == []
