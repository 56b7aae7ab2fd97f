"""A user's classes in a configuration of TorchTitan's own TorchFT trainer stay, or are refused by name."""

from dataclasses import dataclass, fields

import pytest
from torchtitan.experiments.torchft.optimizer import TorchFTOptimizersContainer
from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer

from monarch_titan import ConfigError, MonarchTrainer
from monarch_titan.titan import installed
from monarch_titan.titan.compat import owner
from monarch_titan.titan.configuration import torchft_trainer
from monarch_titan.training.trainer import _inherited_build, as_monarch
from tests.support import titan
from tests.support.parity import kit


def converted(config, kind):
    return kind(**{each.name: getattr(config, each.name) for each in fields(config)})


@pytest.fixture
def config():
    config = converted(kit.stock(), FaultTolerantTrainer.Config)
    titan.optim(config).optimizer = converted(titan.optim(config).optimizer, TorchFTOptimizersContainer.Config)
    config.fault_tolerance.sync_steps = 7
    return config


@pytest.mark.parametrize("convert", [as_monarch, MonarchTrainer.Config.based_on])
def test_subclass_of_the_config_keeps_its_fields_and_its_build(config, convert):
    @dataclass(kw_only=True, slots=True)
    class Adapted(FaultTolerantTrainer.Config):
        width: int = 4

        def build(self, **keywords):
            return self.width

    (config := converted(config, Adapted)).width = 8
    ours = convert(config)
    assert _inherited_build(type(ours))(ours) == 8
    assert ours.fault_tolerance.sync_steps == 7
    assert not any(map(torchft_trainer.is_part, [*owner(type(ours)).__mro__, type(titan.optim(ours).optimizer)]))
    installed.options().complete_components(ours, checkpoints=True)
    assert not torchft_trainer.is_part(type(getattr(ours, titan.CHECKPOINTER)))


def test_users_optimizer_stays(config):
    own = kit.extended(titan.optim(kit.stock()).optimizer, type("Own", (), {}))
    titan.optim(config).optimizer = own
    assert titan.optim(as_monarch(config)).optimizer is own


def test_subclass_of_the_trainer_is_refused(config):
    with pytest.raises(ConfigError, match=r"\.Own extends a class .* derive it from torchtitan\.trainer\.Trainer"):
        as_monarch(kit.extended(config, type("Own", (), {})))


def test_subclass_of_its_optimizers_is_refused(config):
    titan.optim(config).optimizer = kit.extended(titan.optim(config).optimizer, type("Own", (), {}))
    with pytest.raises(ConfigError, match=r"\.Own extends a class .*OptimizersContainer"):
        as_monarch(config)


def test_edited_trainer_of_a_fork_is_refused(config, monkeypatch):
    monkeypatch.setattr("torchtitan.experiments.torchft.trainer.__file__", __file__)
    with pytest.raises(ConfigError, match=r"your changes in torchtitan\.experiments\.torchft\.trainer would have no"):
        as_monarch(config)
