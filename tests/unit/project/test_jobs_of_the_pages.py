"""Each complete job in the README and the guide is valid, and fits the GPU that it names."""

import json
import re
import sys
import tomllib

import pytest

from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
from monarch_titan.config.option_warnings import flash_attention_notes
from monarch_titan.estimate.job_fit import gpu_warnings
from tests.support import ROOT
from tests.support.published import save_model
from tests.support.shell_blocks import FENCE, TEXT

pytestmark = pytest.mark.slow

RECIPES = pytest.mark.since(4, "0.3 has no torchtitan_recipes.models")
FUNCTION = 'torchtitan = { module = "my_configs", config = "job" }\n'
SMALLEST = "H100-80GB"
"""The GPU of a job that names none."""

QWEN3_8B = {"hidden_size": 4096, "intermediate_size": 12288, "num_hidden_layers": 36, "vocab_size": 151936}
QWEN3_8B |= {"num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 40960}
QWEN3_8B |= {"layer_types": 36 * ["full_attention"], "tie_word_embeddings": False}


def is_job(language, text):
    if language == "python":
        return "def job(" in text
    base = tomllib.loads(text).get("torchtitan", {}) if language == "toml" else {}
    return bool(base) and "mine" not in base.get("module", "")  # that of a fork is the reader's own


JOBS = [
    pytest.param(language, text, id=f"{page.stem}-{number}", marks=RECIPES if "torchtitan_recipes" in text else ())
    for page in (ROOT / "README.md", *sorted(ROOT.glob("docs/guide/*.md")))
    for number, (language, text) in enumerate(FENCE.findall(page.read_text(encoding="utf-8")))
    if is_job(language, text)
]


@pytest.mark.parametrize(("language", "text"), JOBS)
@pytest.mark.last_case_in_ci
def test_job_is_valid_and_fits(language, text, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "my_configs", raising=False)
    (tmp_path / "my_configs.py").write_text(text if language == "python" else "")
    (tmp_path / "job.toml").write_text(FUNCTION if language == "python" else text)
    options = [] if "target_gpu" in text else [f"monarch.target_gpu={SMALLEST}"]
    if "Qwen3-8B" in text:  # its sizes without its weights
        save_model(tmp_path / "Qwen3-8B", "qwen3")
        file = tmp_path / "Qwen3-8B/config.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | QWEN3_8B))
        (tmp_path / "texts").mkdir()
        (tmp_path / "texts/text.txt").write_text(2000 * f"{TEXT}\n\n")
        options.append("torchtitan.train_from_scratch=true")
    else:
        options.append("hf_assets_path=byte_tokenizer")
        for name in re.findall(r'path = "(\w*texts)"', text):
            (tmp_path / name).mkdir()
            (tmp_path / name / "text.txt").write_text(2000 * f"{name} {TEXT}\n\n")
    code = main(["validate", "job.toml", *options])
    sys.modules.pop("my_configs", None)
    said = capsys.readouterr()
    assert code == 0, said
    assert re.search(r"^fits in ", said.out, re.MULTILINE) and "FlashAttention" not in said.out


@pytest.mark.parametrize(
    ("options", "needed"),
    [
        ("monarch.target_gpu=h100-80gb", "on H100-80GB, this model's varlen attention needs FlashAttention 3,"),
        ("monarch.target_gpu=B200", "needs FlashAttention 4,"),
        ("monarch.scheduler=slurm", "needs FlashAttention 3 or FlashAttention 4,"),
        ("monarch.scheduler=slurm monarch.target_gpu=MI325X", None),
        ("monarch.scheduler=slurm monarch.target_gpu=A100-80GB", None),
        ("monarch.target_gpu=H200 torchtitan.attn_backend=flex", None),
    ],
)
@RECIPES
def test_missing_flash_attention_is_named(tmp_path, options, needed):
    (tmp_path / "job.toml").write_text(
        'torchtitan = {module = "torchtitan_recipes.models.llama3", config = "llama3_8b"}'
    )
    notes = flash_attention_notes(load(tmp_path / "job.toml", *options.split()))
    assert [needed in note for note in notes] == ([True] if needed else [])


def test_start_warns_of_a_job_that_does_not_fit():
    options = ("llama3_debug", "monarch.target_gpu=H100-80GB")
    assert gpu_warnings(load(*options)) == []
    (warning,) = gpu_warnings(load(*options, "training.local_batch_size=100000"))
    assert warning.startswith('the job will probably run out of memory: monarch.target_gpu "H100-80GB" has 79.14 GiB')
