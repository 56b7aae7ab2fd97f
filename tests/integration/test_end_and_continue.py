"""However a run ends, its replicas end together, and the same command goes on where they did."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest
import torch
import transformers

from monarch_titan.cli.main import main
from monarch_titan.control.events import OuterStep, Resumed, RunFinished, Step, Validation
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

PAIR = ("monarch.num_replicas=2", "dataloader.batch_seconds=0.1")


def test_the_same_command_goes_on_after_the_end_and_after_ctrl_c(tmp_path: Path) -> None:
    with TrainingRun(tmp_path, *PAIR, "training.steps=15") as run:
        assert run.finish() == 0, run.terminal()
        hint = "Saved at step 15. To resume with more steps (the learning rate may jump): monarch-titan train "
        assert hint in " ".join(run.terminal().split())
    with TrainingRun(tmp_path, *PAIR, "training.steps=40") as run:
        run.wait_for(Step, lambda event: event.step == 20)
        os.kill(run.process.pid, signal.SIGINT)
        assert run.finish(60) == 130
        stopped = run.events(OuterStep)[-1].step
        assert f"Saved at step {stopped}. To resume: monarch-titan train " in " ".join(run.terminal().split())
        assert run.terminal().splitlines()[-1] == "monarch-titan: stopped by SIGINT"
    with TrainingRun(tmp_path, *PAIR, "training.steps=40") as run:
        assert run.finish() == 0, run.terminal()
        assert [event.step for event in run.events(Resumed)] == [15, stopped]
        steps = sorted({15, stopped, 20, 30, 40})
        assert [event.step for event in run.events(OuterStep) if event.replica == 0] == [10, *steps]
        assert [event.status for event in run.events(RunFinished)] == ["succeeded", "interrupted", "succeeded"]
    for shard in (0, 1):
        read = [sample for life in run.samples(shard) for sample in life]
        assert len(set(read)) == len(read) == run.events(OuterStep)[-1].seen_batches[shard]


def test_a_replica_that_ends_early_has_its_peers_end_with_it_whatever_is_in_the_data(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    for name in ("a", "b"):
        rows = [json.dumps({"text": f"{name} {number}"}) for number in range(20)]
        rows[5:5] = ['{"text": null}', '{"text": ""}', '{"text": "cut']
        (data / f"{name}.jsonl").write_text("\n".join(rows))
    options = ("torchtitan.config=llama3_content", "training.steps=40", f"dataloader.dataset_path={data}")
    with TrainingRun(tmp_path, *PAIR, *options) as run:
        assert run.finish() == 0, run.terminal()
        told = " ".join(run.terminal().split())
        assert "6 unusable rows of the data skipped" in told
        assert "b.jsonl' line 8 is not JSON: '{\"text\": \"cut'" in told
        assert {event.step for event in run.events(OuterStep) if event.committed} == {10, 20}
        assert len(models := run.last_models()) == 2 and len(set(models)) == 1


def test_data_that_ends_does_so_on_all_ranks_at_once(tmp_path: Path) -> None:
    """The second rank has three times as much of it, also for validation. The loader has its own ``__iter__``."""
    data = tmp_path / "data.jsonl"
    data.write_text("".join(json.dumps({"text": "text " * words}) + "\n" for words in (80, 240)))
    options = ("monarch.num_replicas=1", "monarch.procs_per_host=2", "dataloader.infinite=false", "validator.freq=5")
    validation = ("validator.enable=true", "validator.steps=-1", "validator.dataloader.dataset=local_text")
    paths = (f"dataloader.dataset_path={data}", f"validator.dataloader.dataset_path={data}")
    with TrainingRun(
        tmp_path, *options, *validation, *paths, "training.steps=60", "checkpoint.last_save_in_hf=true"
    ) as run:
        assert run.finish() == 0, run.terminal()
        assert [event.step for event in run.events(Validation)] == [1, *range(5, 38, 5)]
        assert run.events(OuterStep)[-1].step == 38, "1,201 tokens for one rank, 32 a step"
        assert "some of it was left" not in run.terminal()
    model = transformers.AutoModelForCausalLM.from_pretrained(run.folder / "replica_0" / "model" / "step-38")
    tokens = torch.tensor([ByteTokenizer().encode("text " * 60)])
    assert model(tokens, labels=tokens).loss < run.events(Validation)[-1].loss + 0.1


def test_weights_of_transformers_come_in_and_go_out_again(tmp_path: Path) -> None:
    """Nothing is learned, so both are the same, bit for bit."""
    shape = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=264, rope_theta=500_000.0, **shape)
    model = transformers.LlamaForCausalLM(config)
    model.save_pretrained(tmp_path / "given")
    begins = (f"checkpoint.initial_load_path={tmp_path / 'given'}", "checkpoint.initial_load_in_hf=true")
    with TrainingRun(
        tmp_path,
        *PAIR,
        *begins,
        "optimizer.param_groups.0.optimizer_kwargs.lr=0",
        "training.steps=2",
        "checkpoint.last_save_in_hf=true",
    ) as run:
        assert run.finish() == 0, run.terminal()
    assert not (run.folder / "replica_1" / "model" / "step-2" / "sharded").exists(), "the same weights a second time"
    trained = transformers.AutoModelForCausalLM.from_pretrained(run.folder / "replica_1" / "model" / "step-2")
    for name, parameter in model.named_parameters():
        assert torch.equal(parameter, trained.get_parameter(name)), name


def test_finished_run_is_exported_by_the_same_command_and_by_export(tmp_path: Path) -> None:
    """Both write the same files, and nothing is trained for it."""
    options = ("monarch.num_replicas=1", "monarch.procs_per_host=2", "training.steps=4")
    unasked = ("checkpoint.last_save_model_only=false", "checkpoint.export_dtype=bfloat16")
    with TrainingRun(tmp_path, *options, *unasked) as run:
        assert run.finish() == 0, run.terminal()
        model = run.folder / "replica_0" / "model" / "step-4"
        assert not model.exists()
    with TrainingRun(tmp_path, *options, *unasked, "checkpoint.last_save_in_hf=true") as run:
        assert run.finish() == 0, run.terminal()
        assert [event.step for event in run.events(Step)] == [1, 2, 3, 4]
    exported = {path.name: path.read_bytes() for path in model.iterdir()}
    assert transformers.AutoModelForCausalLM.from_pretrained(model).generation_config.eos_token_id == 257
    assert main(["export", str(run.folder), "-o", str(tmp_path / "model")]) == 0
    assert {path.name: path.read_bytes() for path in (tmp_path / "model").iterdir()} == exported


def test_what_cannot_be_gone_on_from_is_not_written_over(tmp_path: Path) -> None:
    model = tmp_path / "run" / "replica_0" / "checkpoint" / "step-40"
    model.mkdir(parents=True)
    (model / "model.safetensors").write_bytes(b"weights")
    with TrainingRun(tmp_path, *PAIR) as run:
        assert run.finish() == 2
        assert "where a new run would overwrite replica_0/checkpoint/step-40" in run.terminal()
