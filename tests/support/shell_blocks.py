"""The shell blocks of the documentation, and the files that a reader has when typing them."""

from __future__ import annotations

import re
import shlex
import shutil
import textwrap
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from tests.support import ROOT
from tests.support.published import save_model

SLURM_GUIDE = "docs/guide/slurm.md"
FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
EXCUSE = re.compile(r"^ *<!-- Not run in CI: needs \w.*\. -->\n\Z", re.MULTILINE)
"""The line before a block. Readers do not see it."""

MODELS = ("Qwen3-8B", "Qwen/Qwen3-0.6B", "HuggingFaceTB/SmolLM2-135M", "HuggingFaceTB/SmolLM2-135M-Instruct")
"""Models that pages name. A folder hides a name on the Hub, so a small model can replace each."""

TEXT = "The quick brown fox jumps over the lazy dog. " * 20


@dataclass(frozen=True)
class Block:
    text: str
    toml: str = ""
    """The last TOML block before this one on its page."""
    excused: bool = False

    def commands(self) -> list[list[str]]:
        """Return the words of each command, including those in pipes and lists."""
        commands: list[list[str]] = []
        for line in self.text.replace("\\\n", "").splitlines():
            words = shlex.shlex(line.removeprefix("exec "), posix=True, punctuation_chars="|&;")
            words.whitespace_split = True
            commands.append([])
            for word in words:
                if word in {"|", "||", "&", "&&", ";"}:
                    commands.append([])
                else:
                    commands[-1].append(word)
        return [command for command in commands if command]


def shell_blocks(markdown: str) -> list[Block]:
    """Return a page's shell blocks, including unlabelled blocks that start with one of our commands."""
    blocks, toml = [], ""
    for fence in FENCE.finditer(markdown):
        language, indented = fence.groups()
        text = textwrap.dedent(indented)
        if language == "toml":
            toml = text
        elif language in {"sh", "bash", "shell", "console"} or re.match(r"(\$|monarch-titan|make|pip|torchrun) ", text):
            typed = "".join(re.findall(r"^\$ (.*\n)", text, re.MULTILINE))  # a transcript also has output
            blocks.append(Block(typed or text, toml, excused=bool(EXCUSE.search(markdown, 0, fence.start()))))
    return blocks


PAGES = {
    str(page.relative_to(ROOT)): blocks
    for page in sorted([ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("recipes/**/*.md")])
    if page.parent.name != "contributing" and (blocks := shell_blocks(page.read_text(encoding="utf-8")))
}


def write_inputs(folder: Path) -> None:
    """Write the models, texts, code and example configurations that pages refer to."""
    model = save_model(folder / MODELS[0], "qwen3")
    for name in MODELS[1:]:
        shutil.copytree(model, folder / name)
    (chat,) = re.findall(r"```json\n(.*)", (ROOT / "docs/reference/fine_tuning.md").read_text(encoding="utf-8"))
    (folder / "chats.jsonl").write_text(f"{chat}\n" * 100, encoding="utf-8")
    shutil.copytree(ROOT / "configs", folder / "configs")
    blocks = dict(FENCE.findall((ROOT / "README.md").read_text(encoding="utf-8")))
    (folder / "my_code.py").write_text(blocks["python"], encoding="utf-8")
    for name in ("texts/sample/10BT", "my_texts"):
        (folder / name).mkdir(parents=True)
        pq.write_table(pa.table({"text": [f"{row} {TEXT}" for row in range(200)]}), folder / name / "000_00000.parquet")


def write_toml(folder: Path, block: Block) -> None:
    """Save the page's TOML under the name that the block uses. A fragment extends the demo's file."""
    whole = "torchtitan" in block.toml
    for name in re.findall(r" (\w+\.toml)\b", block.text) if block.toml else ():
        (folder / name).write_text(block.toml if whole else f'extends = "configs/local.toml"\n{block.toml}')


def write_program(path: Path, script: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n", encoding="utf-8")
    path.chmod(0o755)
