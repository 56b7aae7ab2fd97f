"""A job that would succeed with a wrong model is corrected or refused, and the healthy jobs beside it are not."""

import psutil
import pytest
import torch
from safetensors.torch import load_file, save_file

import monarch_titan as mt
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.cli.main import main
from monarch_titan.config.checks import check, check_outcome
from monarch_titan.config.loader import find, load, load_given
from monarch_titan.config.mounted_buckets import check_mount
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed
from monarch_titan.titan.checks.wrong_training import check_new_run
from monarch_titan.titan.rules.common_rules import uses_varlen
from tests.support.chats import PLAIN, write_rows
from tests.support.published import save_model

pytestmark = pytest.mark.slow

GPT_OSS = "torchtitan.module=gpt_oss", "torchtitan.config=gpt_oss_debugmodel", "monarch.scheduler=slurm"
VARLEN = "torchtitan.attn_backend=varlen"
END = 256


class LoadsWeights(mt.Callback):
    def on_setup(self):
        pass


def test_gpt_oss_gets_flex_for_gpus_and_keeps_it_in_its_file(tmp_path):
    loaded = load_given(find(None, GPT_OSS))
    assert [(row.new, row.value) for row in loaded.settings] == [("torchtitan.attn_backend", "flex")]
    (file := tmp_path / "config.toml").write_text(to_toml(loaded.config))
    assert not any(uses_varlen(installed.titan_options(each)) for each in (loaded.config, load(file)))


def test_varlen_stays_for_other_models_and_on_a_cpu():
    check(load("llama3_8b_diloco", VARLEN), files=False)
    check(load("gpt_oss_debug", VARLEN), files=False)


def test_lora_on_random_weights_is_refused_unless_something_may_load_weights(tmp_path, capsys):
    job = "llama3_debug", "torchtitan.lora.rank=4", f"dump_folder={tmp_path}", "checkpoint.enable=true"
    assert main(["validate", *job]) == 2
    assert "torchtitan.lora.rank must be 0 if the frozen weights are random" in " ".join(
        str(capsys.readouterr()).split()
    )
    check_new_run(load(*job, "checkpoint.initial_load_path=/weights"))
    check_new_run(load(*job, f"monarch.callbacks=[{__name__}.LoadsWeights]"))
    with pytest.raises(ConfigError, match="frozen weights are random"):  # this one has no hook that runs in time
        check_new_run(load(*job, "monarch.callbacks=[monarch_titan.Callback]"))
    check_outcome(load(*job), ResumePoint(step=5))


def test_full_size_model_needs_its_data():
    job = "llama3_8b_diloco", "data=local_text"
    with pytest.raises(ConfigError, match=r"dataset_path must name the data for a model of 8,030 million parameters"):
        check_new_run(load(*job))
    check_new_run(load(*job, "dataloader.dataset_path=texts"))
    check_new_run(load(*job, "data.sources=[{path:texts}]"))


@pytest.mark.parametrize(
    ("kind", "option", "is_refused"),
    [
        ("fuse.rclone", "cluster=slurm", True),
        ("nfs4", "cluster=slurm", False),
        ("fuse.rclone", "cluster=local", False),
    ],
)
def test_cluster_may_not_save_to_a_mounted_bucket(tmp_path, monkeypatch, kind, option, is_refused):
    config = load("llama3_debug", option, "checkpoint.enable=true", "dump_folder='/my runs/a'")
    (tmp_path / "self").mkdir()
    (tmp_path / "self/mounts").write_text(f"a / ext4 rw 0 0\nb /my\\040runs {kind} rw 0 0\nc /my fuse.gcsfuse rw 0 0\n")
    monkeypatch.setattr(psutil, "PROCFS_PATH", str(tmp_path))
    if is_refused:
        with pytest.raises(ConfigError, match=r"dump_folder must be on a shared file system.*fuse\.rclone"):
            check_mount(config)
    else:
        check_mount(config)


@pytest.mark.parametrize(
    ("spread", "rank", "is_refused"), [(1e-3, 4, True), (1e-3, 0, False), (0.1, 4, False), (None, 4, False)]
)
@pytest.mark.not_in_ci
def test_lora_needs_an_end_token_that_the_output_layer_tells_apart(tmp_path, capsys, spread, rank, is_refused):
    model = save_model(tmp_path / "model", "llama_tied")
    (model / "chat_template.jinja").write_text(PLAIN)
    weights = load_file(model / "model.safetensors")
    rows = weights["model.embed_tokens.weight"]
    if spread:
        rows[:20] = rows[END] + spread * torch.randn_like(rows[:20])
    save_file(weights, model / "model.safetensors")
    path = write_rows(tmp_path / "rows.jsonl", [{"prompt": "Where?", "completion": "Here."}])
    job = ["--model", str(model), "--data", path, f"torchtitan.lora.rank={rank}", f"dump_folder={tmp_path}/run"]
    for command in ("validate", "train") if is_refused else ("validate",):
        assert main([command, *job]) == 2 * is_refused
        assert ("chats that end with <end>" in " ".join("".join(capsys.readouterr()).split())) == is_refused
