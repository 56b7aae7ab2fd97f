"""One owner each for a rank's step, its state and a replica's record.

Imports inside functions and for types count too.
"""

import ast
import functools
import re

from tests.support import ROOT

PACKAGE = ROOT / "monarch_titan"
TRAINER = ("training/", "diloco/", "synchronous/", "quorum/", "rank/")


@functools.cache
def files(*prefixes):
    names = {str(path.relative_to(PACKAGE)): path for path in PACKAGE.rglob("*.py")}
    return {name: ast.parse(path.read_bytes()) for name, path in names.items() if name.startswith(prefixes or "")}


def imported(name):
    """Return the package's files that a file imports."""
    paths = set()
    for node in ast.walk(files()[name]):
        if isinstance(node, ast.Import | ast.ImportFrom):
            module = getattr(node, "module", None)
            for dotted in (module, *(f"{module}.{each.name}" if module else each.name for each in node.names)):
                paths.add(f"{(dotted or '').removeprefix('monarch_titan.').replace('.', '/')}.py")
    return paths & files().keys()


def nodes(*prefixes):
    return [(name, node) for name, tree in files(*prefixes).items() for node in ast.walk(tree)]


def writes(*prefixes):
    """Return file, owner and name of each attribute of another object that is assigned, or changed as a set."""
    found = []
    for name, node in nodes(*prefixes):
        match node:
            case ast.Attribute(owner, field, ast.Store()) | ast.Call(
                ast.Attribute(ast.Attribute(owner, field), "add" | "clear" | "discard")
            ) if ast.unparse(owner) != "self":
                found.append((name, ast.unparse(owner), field))
    return found


def test_only_the_clock_moves_the_step_and_the_end():
    assert {name for name, _, field in writes(*TRAINER) if field in ("step", "last_step")} == {"rank/step_clock.py"}
    assert {name for name, owner, field in writes(*TRAINER) if "options" in owner and field == "steps"} == {
        "rank/step_clock.py"
    }


def test_parts_of_a_rank_change_their_own_attributes():
    owners = re.compile("trainer|manager|context|membership|sync|seen|slots|rejoin|pace|checkpoints|clock|loop")
    assert {field for _, owner, field in writes(*TRAINER) if owners.search(owner)} <= {"idle", "keeps_memory"}


def test_no_part_takes_the_trainer():
    arguments = [(name, node) for name, node in nodes(*TRAINER) if isinstance(node, ast.arg) and node.annotation]
    takers = {name for name, node in arguments if re.search(r"Trainer\b", ast.unparse(node.annotation))}
    assert takers == {"training/trainer.py"}


def test_only_the_record_changes_its_fields():
    record = "controller/replica_record.py"
    fields = {node.target.id for _, node in nodes(record) if isinstance(node, ast.AnnAssign)}
    assert {name for name, _, field in writes("control/", "controller/") if field in fields} == {record}


def test_hosts_and_launchers_know_nothing_of_training():
    assert [name for name in files("host/", "launch/") if imported(name) & files(*TRAINER).keys()] == [
        "host/preload.py"
    ]
