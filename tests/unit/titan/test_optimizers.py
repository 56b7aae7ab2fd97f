"""Options of the optimizers when a run is continued: new values are applied, all others are those of the run."""

from __future__ import annotations

import copy

import pytest
import torch

from monarch_titan.titan.checks.checkpoint_checks import recorded
from monarch_titan.titan.stepping.optimizers import ChangedOptions, follow_schedules, rewind_schedules
from tests.support.threads.model import on_numbers
from tests.support.titan import LRSchedulersContainer, optim, optimizers

STEPS = 10
OPTIONS = {"lr": 0.01, "betas": (0.9, 0.95), "weight_decay": 0.1, "eps": 1e-8}


def section(name="AdamW", implementation="for-loop", first=(), **options):
    return optimizers(*first, (".*", name, OPTIONS | options), implementation=implementation)


class Start:
    """A start of a run: its optimizer, its schedule, and the options that its checkpoint would have."""

    def __init__(self, config, steps=STEPS):
        self.model = torch.nn.Linear(2, 2)
        self.optimizers = config.build(model_parts=[self.model])
        schedule = LRSchedulersContainer.Config(warmup_steps=0)
        self.schedules = schedule.build(optimizers=self.optimizers, training_steps=steps)
        job = on_numbers()
        optim(job).optimizer = config
        self.options = recorded(job)["optimizer"]
        self.changed = ChangedOptions(self.optimizers.optimizers, self.options)

    @property
    def group(self):
        return self.optimizers.optimizers[0].param_groups[0]

    def train(self, steps):
        for _ in range(steps):
            self.optimizers.zero_grad()
            self.model(torch.ones(2)).sum().backward()
            self.optimizers.step()
            self.schedules.step()
        return self

    def load(self, earlier, known=True):
        """Be after a checkpoint of an earlier start was loaded; what it was written with may not be known."""
        self.changed.stored = earlier.options if known else {}
        self.schedules.load_state_dict(earlier.schedules.state_dict())
        self.optimizers.load_state_dict(copy.deepcopy(earlier.optimizers.state_dict()))
        follow_schedules(self.schedules.schedulers)
        return self


@pytest.mark.parametrize("known", [True, False])
@pytest.mark.parametrize(
    ("option", "value"),
    [("weight_decay", 0.5), ("betas", (0.8, 0.9)), ("eps", 1e-3), ("foreach", True)],
)
def test_new_value_of_an_option_is_applied(option, value, known):
    earlier = Start(section()).train(4)
    continued = Start(section(**{option: value})).load(earlier, known)
    assert continued.group == earlier.group | {option: value, "params": continued.group["params"]}


@pytest.mark.parametrize("known", [True, False])
def test_new_learning_rate_is_applied_from_the_first_step_on(known):
    earlier = Start(section()).train(4)
    continued = Start(section(lr=0.03)).load(earlier, known)
    assert continued.group["initial_lr"] == 0.03
    assert continued.group["lr"] == pytest.approx(3 * earlier.group["lr"])
    assert continued.train(1).group["lr"] == pytest.approx(3 * earlier.train(1).group["lr"])


def test_new_schedule_is_applied_from_the_first_step_on():
    earlier = Start(section()).train(4)
    continued = Start(section(), steps=2 * STEPS).load(earlier)
    assert continued.group["lr"] == Start(section(), steps=2 * STEPS).train(4).group["lr"] > earlier.group["lr"]


def test_run_continues_bit_for_bit_with_the_same_options():
    whole, earlier = Start(section()), Start(section())
    earlier.model.load_state_dict(whole.model.state_dict())
    continued = Start(section()).load(earlier.train(4))
    continued.model.load_state_dict(earlier.model.state_dict())
    continued.train(3)
    whole.train(7)
    assert torch.equal(continued.model.weight, whole.model.weight)
    assert continued.group["lr"] == whole.group["lr"]


def test_what_a_callback_has_set_stays_unless_the_user_changes_the_same_option():
    earlier = Start(section()).train(4)
    earlier.group["weight_decay"] = 0.7
    assert Start(section()).load(earlier).group["weight_decay"] == 0.7
    assert Start(section(eps=1e-3)).load(earlier).group["weight_decay"] == 0.7
    assert Start(section(weight_decay=0.2)).load(earlier).group["weight_decay"] == 0.2


@pytest.mark.parametrize("known", [True, False])
def test_values_of_a_group_that_are_no_options_are_the_checkpoint_s(known):
    """Such as the distance that Prodigy has estimated."""
    earlier, continued = Start(section()).train(4), Start(section(weight_decay=0.5))
    earlier.group["distance"], continued.group["distance"] = 3.0, 1.0
    assert continued.load(earlier, known).group["distance"] == 3.0


def test_another_optimizer_brings_its_own_options():
    """AdamW is Adam with an option that its constructor does not take."""
    earlier = Start(section("Adam")).train(4)
    assert not earlier.group["decoupled_weight_decay"]
    assert Start(section("AdamW")).load(earlier).group["decoupled_weight_decay"]


def test_new_implementation_is_applied():
    earlier = Start(section()).train(4)
    assert Start(section(implementation="foreach")).load(earlier).group["foreach"]


def test_parameters_that_are_grouped_anew_have_the_options_of_their_new_group():
    earlier = Start(section()).train(4)
    config = section(first=[("bias", "AdamW", OPTIONS | {"eps": 1e-3})], weight_decay=0.0)
    continued = Start(config).load(earlier)
    bias, weight = (group for each in continued.optimizers.optimizers for group in each.param_groups)
    assert (bias["eps"], bias["weight_decay"]) == (1e-3, 0.1)
    assert (weight["eps"], weight["weight_decay"]) == (1e-8, 0.0)


def test_learning_rate_that_is_a_tensor_stays_the_same_tensor():
    earlier = Start(section()).train(4)
    earlier.group["lr"] = rate = torch.tensor(earlier.group["lr"])
    earlier.schedules.schedulers[0].step()
    follow_schedules(earlier.schedules.schedulers)
    assert earlier.group["lr"] is rate
    assert rate.item() == pytest.approx(earlier.schedules.schedulers[0].get_last_lr()[0])


def test_rewound_schedule_has_the_rate_of_the_earlier_step():
    rewound = Start(section()).train(7)
    rewind_schedules(rewound.schedules, 3)
    assert rewound.group["lr"] == Start(section()).train(4).group["lr"] != Start(section()).train(5).group["lr"]
