"""The package as people install it: into an environment of its own, without this clone on the path and without extras.

``make test-installed`` builds the wheel and runs this file. ``MONARCH_TITAN_SOURCE`` names the wheel, a folder, or
``git+file://localhost/path/of/a/clone``: pip wants a URL's host. The environment has conda-forge's Python, which lacks
some functions of other builds.
"""

from __future__ import annotations

import ast
import contextlib
import importlib.metadata
import json
import os
import re
import shutil
import subprocess
import sysconfig
import zipfile
from pathlib import Path

import pytest
import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from monarch_titan.installation import versions
from monarch_titan.installation.titan_releases import DEFAULT

ROOT = Path(__file__).parents[2]
SOURCE = os.environ.get("MONARCH_TITAN_SOURCE")
END = "<|end_of_text|>"

OWN_JOB = """
[model]
name = "llama3"
flavor = "debugmodel"
hf_assets_path = "my_model"

[training]
steps = 20
seq_len = 64
local_batch_size = 2
dataset = "local_text"
dataset_path = "my_texts"

[checkpoint]
enable = true

[fault_tolerance]
sync_steps = 5

[monarch]
num_replicas = 2
"""


def copy_torch(packages: Path) -> None:
    """Install this environment's torch and NVIDIA's libraries, but not its compiler. pip would take minutes."""
    for each in importlib.metadata.distributions():
        if re.fullmatch(r"torch|nvidia-(?!.*(nvcc|nvvm|crt)).*", each.name):
            for file in (file for file in each.files if ".." not in file.parts and file.locate().exists()):
                (packages / file).parent.mkdir(parents=True, exist_ok=True)
                with contextlib.suppress(FileExistsError):  # NVIDIA's packages share some
                    is_near = file.locate().stat().st_dev == packages.stat().st_dev
                    (os.link if is_near else shutil.copy)(file.locate(), packages / file)


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The command ``monarch-titan`` of a fresh environment."""
    if SOURCE is None:
        pytest.skip("make test-installed says what to install")
    if not shutil.which("micromamba"):
        pytest.skip("needs micromamba")
    folder = tmp_path_factory.mktemp("conda") / "environment"
    python = f"python={sysconfig.get_python_version()}"
    run("micromamba", "create", "--quiet", "--yes", "--prefix", folder, "--channel", "conda-forge", python, "pip")
    pip = (folder / "bin" / "python", "-m", "pip", "install", "--no-compile", "--quiet")
    copy_torch(folder / f"lib/python{sysconfig.get_python_version()}/site-packages")
    run(*pip, f"torch=={torch.__version__.partition('+')[0]}")
    extras = f"[cpu,titan{min(versions.torchtitan(), DEFAULT.minor)}]"
    run(*pip, f"monarch-titan{extras} @ {SOURCE}" if SOURCE.startswith("git+") else f"{SOURCE}{extras}")
    run(folder / "bin" / "python", "-m", "pip", "check")
    if versions.torchtitan() > DEFAULT.minor:  # pip cannot resolve its pins, so follow the manual
        page = (ROOT / "docs/reference/torchtitan.md").read_text(encoding="utf-8")
        for line in re.findall(r"^pip .*", page.split("without its pins\n")[1].split("```")[1], re.MULTILINE):
            run(folder / "bin" / "python", "-m", *line.split())
    return folder / "bin" / "monarch-titan"


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a TOML file, texts, and a tokenizer.json of theirs as models come with."""
    folder = tmp_path_factory.mktemp("job")
    (folder / "my_texts").mkdir()
    for page in (ROOT / "docs/reference").glob("*.md"):
        (folder / "my_texts" / page.name).write_text(page.read_text(encoding="utf-8"), encoding="utf-8")
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=2000, special_tokens=["<|begin_of_text|>", END], initial_alphabet=alphabet)
    tokenizer.train([str(path) for path in (folder / "my_texts").iterdir()], trainer)
    (folder / "my_model").mkdir()
    tokenizer.save(str(folder / "my_model" / "tokenizer.json"))
    names = {"bos_token": "<|begin_of_text|>", "eos_token": END}
    (folder / "my_model" / "tokenizer_config.json").write_text(json.dumps(names))
    (folder / "my.toml").write_text(OWN_JOB)
    return folder


def run(*command: str | Path, folder: Path | None = None) -> str:
    """The output of a command that must succeed."""
    environment = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}
    done = subprocess.run(
        list(map(str, command)), cwd=folder, env=environment, check=False, timeout=1200,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    assert done.returncode == 0, f"{command}\n{done.stdout}"
    return done.stdout


def events(folder: Path, kind: str) -> list[dict]:
    lines = (folder / "outputs" / "events.jsonl").read_text().splitlines()
    return [event for event in map(json.loads, lines) if event["event"] == kind]


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.timeout(3600)
def test_a_job_trains_heals_and_exports(program, job):
    fault = "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 7']"
    heals = ("monarch.recovery.copy_interval=0", "monarch.min_replicas=2")  # from its peer, which waits for it
    run(program, "train", "my.toml", fault, *heals, folder=job)
    assert [event["replica"] for event in events(job, "replica_failed")] == [1]
    assert any(event["healing"] for event in events(job, "quorum") if event["replica"] == 1)
    assert [event["step"] for event in events(job, "replica_finished")] == [20, 20]

    run(program, "export", "outputs", "-o", "exported", folder=job)
    check_generation(job / "exported")


def test_condas_python_has_every_function_and_constant_of_the_system_that_the_package_names(program):
    """A run reaches only some of them."""
    modules = ("errno", "fcntl", "hashlib", "mmap", "os", "resource", "select", "signal", "socket", "ssl", "time")
    names = set()
    for file in (ROOT / "monarch_titan").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(file.read_text(encoding="utf-8"))))
        imported = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
        attributes = (node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name))
        names |= {ast.unparse(node) for node in attributes if node.value.id in imported.intersection(modules)}
    assert "os.preadv" in names
    run(program.with_name("python"), "-c", f"import {', '.join(modules)}; {', '.join(names)}")


def test_wheel_has_the_code_of_each_operation_for_each_gpu_and_no_leftovers():
    if SOURCE is None or not SOURCE.endswith(".whl"):
        pytest.skip("needs a wheel")
    operations = [source.stem for source in (ROOT / "kernels").glob("*.hip")]
    suffixes = {"gfx90a": "hsaco", "gfx942": "hsaco", "gfx950": "hsaco", "sm_80": "ptx", "sm_89": "ptx"}
    for architecture, suffix in suffixes.items():
        folder = zipfile.Path(SOURCE, f"monarch_titan/float8/lib/{architecture}/")
        assert {file.name for file in folder.iterdir()} == {f"{operation}.{suffix}" for operation in operations}


def check_generation(folder: Path) -> None:
    """Load the model with transformers, which only the tests' environment has: a text ends at its end."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer, model = AutoTokenizer.from_pretrained(folder), AutoModelForCausalLM.from_pretrained(folder)
    end, prompt = tokenizer.convert_tokens_to_ids(END), tokenizer("The replica", return_tensors="pt")
    with torch.no_grad():
        state = model.model(**prompt).last_hidden_state[0, -1]
        model.lm_head.weight.zero_()
        model.lm_head.weight[end] = state  # the end is the likeliest next token
    generated = model.generate(**prompt, max_new_tokens=20, do_sample=False)[0].tolist()
    assert generated == [*prompt["input_ids"][0].tolist(), end]


@pytest.mark.slow
@pytest.mark.integration
def test_recipes_come_with_the_package(program, tmp_path):
    package = run(
        program.with_name("python"), "-c", "import monarch_titan; print(monarch_titan.__file__)", folder=tmp_path
    )
    assert package.startswith(str(program.parents[1]))
    assert "deepseek_v3_671b_float8" in run(program, "recipes", folder=tmp_path)
    assert " is valid" in run(program, "validate", "deepseek_v3_debug_float8", folder=tmp_path)
