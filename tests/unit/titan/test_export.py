"""A model comes out of a checkpoint as TorchTitan's adapter converts it, bit for bit."""

import errno
import json
import os
import shutil
import tarfile
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from safetensors.torch import load_file, save
from torch.distributed.checkpoint.api import CheckpointException

from monarch_titan import upstream
from monarch_titan.checkpoints.folder import step_files as checkpoint_files
from monarch_titan.checkpoints.folder.history import RunHistory
from monarch_titan.checkpoints.folder.resume_choice import newest_step_dir
from monarch_titan.checkpoints.folder.retention import retire
from monarch_titan.checkpoints.folder.step_files import step_folder
from monarch_titan.cli.main import main
from monarch_titan.config import writer
from monarch_titan.errors import ConfigError
from monarch_titan.titan import export, installed
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.export import CheckpointExport, require_exportable
from monarch_titan.titan.hf.hugging_face import find_experts, for_transformers
from monarch_titan.titan.hf.safetensors_writer import write_safetensors
from tests.support import RELEASED_RUNS
from tests.support.threads.model import on_numbers
from tests.support.titan import DEBUG_MODELS, debug_config, hf_adapter, model_of, narrow

RELEASED = RELEASED_RUNS[3] / "released_run.tar.xz"


class Joining:
    """Makes one tensor of a layer's two, as TorchTitan's adapter for Qwen3.5 does."""

    def to_hf(self, state):
        joined = {name.replace(".a", ".ab"): (name, name.replace(".a", ".b")) for name in state if name.endswith(".a")}
        others = {name: tensor for name, tensor in state.items() if "layers" not in name}
        return others | {name: torch.cat([state[part] for part in parts]) for name, parts in joined.items()}


def write(folder, state, adapter, model=None, dtype="float32", ranks=1):
    """Save a state as TorchTitan does, beside an optimizer's, and export it; the weights by name, and their files."""
    optimizer = {f"state.{name}": torch.ones(2) for name in state}
    dcp.save({**state, "optimizer": optimizer}, checkpoint_id=folder / "step-1", no_dist=True)
    made = CheckpointExport(
        checkpoint=folder / "step-1", folder=folder / "model", model=model, adapter=adapter, tokenizer=ByteTokenizer(),
        assets="none", dtype=dtype,
    )  # fmt: skip
    made.begin()
    for rank in range(ranks):
        made.write(rank, ranks)
    made.finish()
    places = json.loads((folder / "model" / "model.safetensors.index.json").read_text())["weight_map"]
    files = {file: load_file(folder / "model" / file) for file in places.values()}
    assert {(name, file) for file, tensors in files.items() for name in tensors} == set(places.items())
    return {name: tensor for tensors in files.values() for name, tensor in tensors.items()}, files


def assert_same(found, expected):
    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        assert found[name].dtype == tensor.dtype and torch.equal(found[name], tensor), name


@pytest.mark.slow
@pytest.mark.parametrize(("family", "function"), DEBUG_MODELS)
def test_weights_are_those_that_the_adapter_gives_for_all_at_once(tmp_path, family, function, monkeypatch):
    monkeypatch.setattr(export, "FILE_BYTES", 2**18)
    config = narrow(debug_config(family, function, layers=2))
    with torch.device("meta"):
        model = model_of(config).build()
    state = {name: torch.rand(tensor.shape) for name, tensor in model.state_dict().items()}
    adapter = hf_adapter(config)
    find_experts(adapter)
    found, files = write(tmp_path, state, adapter, model_of(config), "bfloat16", ranks=2)
    exact = ("expert_bias_E", "router.gate.weight") if family == "deepseek_v3" else ()
    given = {name: tensor if name.endswith(exact) else tensor.bfloat16() for name, tensor in state.items()}
    assert_same(found, for_transformers(adapter).to_hf(given))
    assert len(files) > 1


def test_tensors_that_are_joined_are_read_together(tmp_path):
    state = {f"layers.{layer}.{part}": torch.randn(2, 3) for layer in range(2) for part in "ab"} | {
        "norm": torch.ones(3)
    }
    found, _ = write(tmp_path, state, Joining(), SimpleNamespace(build=torch.nn.Module))
    assert_same(found, Joining().to_hf(state))


def test_all_ranks_hear_of_one_that_cannot_write(tmp_path, monkeypatch):
    """The last step of a run is tried again by all of them, or those that wait for the others would hang."""

    def gather(failures, own):
        failures[:] = [own, OSError(errno.ENOSPC, "No space left on device")]

    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
    monkeypatch.setattr(torch.distributed, "all_gather_object", gather)
    model = CheckpointExport(
        checkpoint=tmp_path, folder=tmp_path / "model", model=None, adapter=None, tokenizer=None, assets="", dtype=""
    )
    with pytest.raises(CheckpointException) as failure:
        model.on_all_ranks()
    assert upstream.root_cause(failure.value).errno == errno.ENOSPC


@pytest.fixture
def run(tmp_path):
    """Of the first release: two replicas, saved at step 8."""
    with tarfile.open(RELEASED) as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path / "released"


def contents(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_command_exports_the_newest_whole_checkpoint(run, tmp_path, capsys):
    for replica in range(2):  # a step that the run was writing when it was killed
        checkpoints = run / f"replica_{replica}" / "checkpoint"
        shutil.copytree(checkpoints / "step-8", checkpoints / "step-12", ignore=shutil.ignore_patterns("seal-*"))
    folder = run / "replica_0" / "model" / "step-8"
    folder.mkdir(parents=True)
    (folder / ".metadata").touch()  # of a model that the run saved for plain PyTorch
    before = contents(run)
    assert main(["export", str(run)]) == 0
    printed = capsys.readouterr()
    assert printed.out == f"{folder}\n"
    assert "not exported: replica_0/checkpoint/step-12: rank 0 had not finished writing" in printed.err
    assert {name: content for name, content in contents(run).items() if name in before} == before
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    stored = {"norm.weight": torch.empty_like(model.model.norm.weight)}
    dcp.load(stored, checkpoint_id=run / "replica_0" / "checkpoint" / "step-8", no_dist=True)
    assert torch.equal(stored["norm.weight"], model.model.norm.weight)
    assert main(["export", str(run)]) == 2
    assert "--output must be given for another export" in capsys.readouterr().err
    assert main(["export", str(run), "--step", "8", "-o", str(tmp_path / "half"), "--dtype", "bfloat16"]) == 0
    assert transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "half", dtype="auto").dtype == torch.bfloat16


def test_command_refuses_in_a_line(run, tmp_path, capsys):
    refused = {
        (str(tmp_path / "nowhere"),): "nowhere must be the dump_folder of a run",
        (str(run), "--step", "9"): "--step must be one with a whole checkpoint, got 9; ",
        (str(run), "-o", str(run)): "--output must be a new or an empty folder, got ",
    }
    for arguments, message in refused.items():
        assert main(["export", *arguments]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert message in line
    for replica in range(2):
        (run / f"replica_{replica}" / "checkpoint" / "step-8" / "__0_0.distcp").write_bytes(b"cut short")
    assert main(["export", str(run)]) == 2
    assert "must have a whole checkpoint, got" in capsys.readouterr().err.splitlines()[-1]


def test_command_takes_the_folder_of_one_step_and_syncs_its_files(run, tmp_path, capsys, monkeypatch):
    step, output, synced, fsync = run / "replica_1" / "checkpoint" / "step-8", tmp_path / "model", [], os.fsync
    monkeypatch.setattr(os, "fsync", lambda file: (synced.append(os.readlink(f"/proc/self/fd/{file}")), fsync(file)))
    assert main(["export", str(step), "-o", str(output)]) == 0
    assert {str(output / "partial" / path.name) for path in output.iterdir()} <= set(synced)
    assert synced.index(str(output)) > synced.index(str(output / "partial"))
    lone, again = shutil.copytree(step, tmp_path / "best"), ["-o", str(tmp_path / "again")]
    for arguments, message in [([], "--output must be given"), (again, "copy the run's config.toml into")]:
        assert main(["export", str(lone), *arguments]) == 2
        assert message in capsys.readouterr().err
    shutil.move(run / "config.toml", lone)
    assert main(["export", str(lone), *again]) == 0
    assert contents(tmp_path / "again") == contents(output)
    (lone / "__0_0.distcp").write_bytes(b"cut short")
    assert main(["export", str(lone), "-o", str(tmp_path / "third")]) == 2
    assert "must be a whole checkpoint: __0_0.distcp has changed" in capsys.readouterr().err


def test_model_without_an_adapter_is_refused():
    with pytest.raises(ConfigError, match="that TorchTitan has a Hugging Face adapter for, got "):
        require_exportable(on_numbers())


def test_damaged_part_is_left_for_another_replicas(run):
    folders = [run / f"replica_{replica}" / "checkpoint" for replica in range(2)]
    path = folders[0] / "step-8" / "__0_0.distcp"
    path.write_bytes(path.read_bytes()[:-1] + b"x")  # as long as before
    part, ignored = newest_step_dir(folders)
    assert part == step_folder(folders[1], 8)
    assert ignored == ["replica_0/checkpoint/step-8: __0_0.distcp has changed since it was written"]


@pytest.fixture
def shared_run(tmp_path):
    """Two replicas, whose weights are in common files and whose optimizer states are in their own."""
    with tarfile.open(RELEASED.with_name("released_float8_jobs.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path / "between_replicas/run"


def test_only_files_with_weights_are_verified_and_the_step_stays_meanwhile(shared_run, tmp_path, monkeypatch):
    def note(path, sha256=checkpoint_files._sha256):
        if path.suffix == ".distcp":
            read.add(path.name)
            assert retire(path.parents[1], 99, 1, lambda _: 1, RunHistory()) == []
        return sha256(path)

    read = set()
    monkeypatch.setattr(checkpoint_files, "_sha256", note)
    monkeypatch.chdir(shared_run.parent)
    assert main(["export", "run", "-o", str(tmp_path / "model")]) == 0
    assert read == {"__0_share0.distcp", "__0_share1.distcp"}
    assert (shared_run / "replica_0/checkpoint/step-8/__0_0.distcp").exists() and not any(shared_run.rglob("KEEP*"))


def test_file_is_that_of_the_library_for_any_types_and_shapes(tmp_path):
    tensors = {"a": torch.rand(3).bfloat16(), "b": torch.rand(()), "c": torch.ones(2, 0), "d": torch.arange(5) > 2}
    write_safetensors(tmp_path / "own", tensors, reversed(tensors.items()))
    assert (tmp_path / "own").read_bytes() == save(tensors, {"format": "pt"})
    with pytest.raises(ValueError, match="b is missing"):
        write_safetensors(tmp_path / "own", tensors, [(name, tensors[name]) for name in "acd"])


def test_steps_file_comes_first_and_the_runs_file_can_name_a_renamed_module(tmp_path, monkeypatch):
    with tarfile.open(RELEASED_RUNS[installed.weights_layout()] / "released_format_4_jobs.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(next(tmp_path.rglob("chats")))
    loaded = []

    def load(file, checkpoint, load=writer.load_for_export):
        loaded.append(file.parent.name)
        if len(loaded) == 2:
            raise ConfigError("there is no module 'old_name'")
        return load(file, checkpoint)

    monkeypatch.setattr(writer, "load_for_export", load)
    for name in ("first", "second"):
        assert main(["export", "run", "-o", str(tmp_path / name)]) == 0
    assert loaded == ["step-8", "step-8", "run"]
    assert contents(tmp_path / "first") == contents(tmp_path / "second")
