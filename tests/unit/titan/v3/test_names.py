"""The parts of the support for TorchTitan 0.4 that can only be tested with 0.3."""

from dataclasses import replace

import pytest

from monarch_titan.config.loader import load
from monarch_titan.errors import ConfigError
from monarch_titan.options.sections import Base
from monarch_titan.titan import installed
from monarch_titan.titan.v4.from_v3.presets import PRESETS

ON_CPU = [
    (module, name)
    for module, presets in PRESETS.items()
    for name, preset in presets.items()
    if not preset.converters and preset.attn_backend != "flex_flash"
]


@pytest.mark.parametrize(("module", "name"), ON_CPU)
def test_the_numbers_kept_for_0_4_are_those_of_0_3(module, name):
    kept, real = PRESETS[module][name], installed.base_configs().base_config(Base(module=module, config=name))
    bare = installed.base_configs().base_config(Base(module=module, flavor="debugmodel"))
    for section, table in {
        "lr_scheduler": kept.schedule,
        "parallelism": kept.parallelism,
        "metrics": kept.metrics,
        "profiler": kept.profiler,
        "checkpoint": kept.checkpointer,
        "validator": kept.validator,
        "dataloader": {"dataset": kept.dataset},
    }.items():
        assert getattr(real, section) == replace(getattr(bare, section), **table)
    training = replace(real.training, disable_cuda_graphs=False)
    assert training == replace(bare.training, local_batch_size=kept.batch, seq_len=kept.seq_len, steps=kept.steps)
    assert real.model_spec.flavor == kept.flavor
    assert real.hf_assets_path == (f"./assets/hf/{kept.assets}" if kept.assets else bare.hf_assets_path)
    assert [group.optimizer_kwargs["lr"] for group in real.optimizer.param_groups] == [kept.lr]
    assert installed.options().extra_keys(real)["activation_checkpoint"]["mode"] == kept.remat
    assert tuple(real.compile.components if real.compile.enable else ()) == kept.compiled
    assert hasattr(real.loss, "num_chunks") == kept.chunked_loss


@pytest.mark.parametrize(
    ("option", "advice"),
    [
        ("training.max_context_length=64", "use training.seq_len"),
        ("checkpointer.interval=5", "use checkpoint,"),
        ("optim.optimizer.optimizers.0.lr=0.1", "use optimizer.lr"),
        ("model.local_compile_regions=[]", "use compile.enable"),
        ("torchtitan.module=torchtitan_recipes.models.llama3", "name a model of the installed release"),
    ],
)
def test_a_name_of_0_4_is_explained(option, advice):
    with pytest.raises(
        ConfigError, match=f"^command line: .* TorchTitan 0.4, but TorchTitan 0.3 is installed; .*{advice}"
    ):
        load("llama3_debug", option)
