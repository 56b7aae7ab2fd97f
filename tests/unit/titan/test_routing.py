"""Every recipe can be exported, and weights keep the routers of their training."""

import pytest
import torch

from monarch_titan.checkpoints.folder.step_files import write_options
from monarch_titan.cli.validate import validate_options
from monarch_titan.config.kept_options import keep_options
from monarch_titan.config.loader import find, load
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed
from monarch_titan.titan.checks.routing_checks import check_routing
from monarch_titan.titan.export import NO_EXPORT, is_exportable
from monarch_titan.titan.hf.transformers_config import has_sigmoid, moe_of
from monarch_titan.titan.model.routing import LOSS_WEIGHT, record_routing
from tests.support import ROOT
from tests.support.published import save_model


@pytest.mark.parametrize("recipe", sorted(path.stem for path in (ROOT / "recipes").glob("*.yaml")))
@pytest.mark.slow
def test_recipe_can_be_exported(recipe, tmp_path):
    options = [f"dump_folder={tmp_path}/run", "checkpoint.enable=true"]
    if recipe == "smollm2_135m":  # one of its kind, without a download
        options.append(f"torchtitan.model={save_model(tmp_path, 'llama_tied')}")
    keep_options(config := load(recipe, *options))
    layers = installed.titan_options(config).model.layers
    del layers[4:]  # the others are of the same kinds, and take seconds to build
    assert (is_exportable(config, notes := []), notes) == (True, [])
    for moe in filter(None, map(moe_of, installed.model_to_train(config).layers)):
        assert moe.load_balance_coeff or getattr(moe.router, "aux_loss", None) or moe.router.token_weight


@pytest.mark.parametrize("recipe", ["gpt_oss_debug", "deepseek_v3_debug"])
def test_validate_names_an_obstacle_and_its_remedy(recipe):
    notes = validate_options(find(recipe, ["checkpoint.enable=true", "torchtitan.routing=torchtitan"])).notes
    assert any(note.startswith(NO_EXPORT) and 'torchtitan.routing = "transformers"' in note for note in notes)


@pytest.mark.parametrize(("saved", "other"), [(None, "transformers"), ("transformers", "torchtitan")])
def test_initial_weights_decide_the_routers(tmp_path, saved, other):
    write_options(tmp_path, {"torchtitan": {"routing": saved}})
    keep_options(
        config := load("deepseek_v3_debug", "checkpoint.enable=true", f"checkpoint.initial_load_path={tmp_path}")
    )
    assert config.torchtitan.routing == (saved or "torchtitan")
    check_routing(config, tmp_path)
    config.torchtitan.routing = other
    with pytest.raises(ConfigError, match=f'torchtitan.routing must be .*, got "{other}"'):
        check_routing(config, tmp_path)


def test_weights_alone_keep_their_routers_also_without_a_controller(tmp_path):
    write_options(tmp_path, {"torchtitan": {"routing": "transformers"}})
    (model := tmp_path / "model").mkdir()
    config = load("deepseek_v3_debug", "checkpoint.enable=true", f"checkpoint.initial_load_path={model}")
    assert not has_sigmoid(moe_of(installed.model_to_train(config).layers[-1]).router)
    record_routing(tmp_path, model)
    assert has_sigmoid(moe_of(installed.model_to_train(config).layers[-1]).router)


def test_routers_that_a_program_has_changed_stay():
    moe_of(installed.titan_options(config := load("gpt_oss_debug")).model.layers[0]).load_balance_coeff = 0.05
    keep_options(config)
    assert moe_of(installed.model_to_train(config).layers[0]).load_balance_coeff == 0.05


@pytest.mark.until(3, "later releases have their own auxiliary loss")
@pytest.mark.parametrize("compiled", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_gradient_of_the_auxiliary_loss_is_that_of_transformers(compiled):
    from transformers.models.gpt_oss.modeling_gpt_oss import load_balancing_loss_func

    config = load("gpt_oss_debug", "torchtitan.routing=transformers")
    options, router = installed.titan_options(config), moe_of(installed.model_to_train(config).layers[0]).router.build()
    torch.nn.init.normal_(weight := router.gate.weight, std=0.1, generator=(dice := torch.Generator().manual_seed(0)))
    inputs = torch.randn(options.step_batch, options.seq_len, weight.shape[1], generator=dice)
    forward = torch.compile(router, backend="aot_eager", fullgraph=True) if compiled else router
    (ours,) = torch.autograd.grad(0 * forward(inputs)[0].sum(), weight)
    loss = load_balancing_loss_func((router.gate(inputs).flatten(0, 1),), router.num_experts, router.top_k)
    (expected,) = torch.autograd.grad(LOSS_WEIGHT * loss / router.top_k, weight)  # its shares add up to top_k
    assert (ours - expected).norm() < 1e-4 * expected.norm()
