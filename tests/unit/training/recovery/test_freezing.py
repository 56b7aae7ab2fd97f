"""A parameter that is frozen or unfrozen during a run stays so through every recovery. Replicas are threads."""

from unittest.mock import Mock

import pytest
import torch

from monarch_titan import Callback
from monarch_titan.control.events import ReplicaFailed, SourceUsed
from monarch_titan.errors import RunFailed
from monarch_titan.training.recovery.freezing import Freezing
from tests.support.threads.actions import kill, kill_for
from tests.support.threads.reference import Reference
from tests.support.threads.run import CHECKPOINTS, COPIES, SYNCHRONOUS, WITHOUT_PEERS

pytestmark = pytest.mark.slow

LONG = "training.steps=20"
OUTER = "fault_tolerance.outer_optimizer"
MODES = {
    "float8": ("float8_comm.between_replicas=true", "float8_comm.min_numel=1"),
    "host": ("fault_tolerance.outer_state=host",),
    "alpha": ("fault_tolerance.fragment_update_alpha=0.5",),
    "delay": ("fault_tolerance.num_fragments=2", "fault_tolerance.fragment_sync_delay=1"),
    "AdamW": (f"{OUTER}.optimizer=torch.optim.AdamW", f"{OUTER}.lr=0.01"),
    "synchronous": (SYNCHRONOUS,),
    "alone": WITHOUT_PEERS,
    "default": (),
}


class Freeze(Callback):
    """Freezes the embedding and unfreezes it, each at one step, and keeps its weights after each step."""

    def __init__(self, begin, end):
        self.begin = begin
        self.end = end
        self.weights = {}

    def on_begin(self):
        self.trainer.freeze = self
        if self.begin == 0:
            self.trainer.model_parts[0].embedding.requires_grad_(False)

    def on_step(self):
        embedding = self.trainer.model_parts[0].embedding
        self.weights[self.trainer.step] = embedding.detach().clone()
        if self.trainer.step in (self.begin, self.end):
            embedding.requires_grad_(self.trainer.step == self.end)


def freeze(begin, end=99):
    return f"monarch.callbacks=[{__name__}.Freeze]", f"monarch.callback_options.Freeze={{begin:{begin},end:{end}}}"


def moves(run, first, last, replica=0):
    weights = run.replicas[replica].trainer.freeze.weights
    return not torch.equal(weights[first], weights[last])


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("step", [6, 8])
def test_frozen_parameter_stays_and_trains_again_later(run, mode, step):
    run.train(LONG, *freeze(step, 16), *MODES[mode])
    # Where replicas still differ at step 8, the next outer step makes them equal.
    settled = 12 if mode in ("alpha", "delay") else 8
    assert moves(run, 4, 5) and not moves(run, settled, 16) and moves(run, 16, 17)


FAILURES = {
    "own copy": (kill, (COPIES,)),
    "outer step": (kill_for(1), ()),
    "synchronous": (kill_for(1), (SYNCHRONOUS,)),
    "alone": (kill, (COPIES, *WITHOUT_PEERS)),
    "checkpoint": (kill, (CHECKPOINTS, "checkpoint.interval=4", *WITHOUT_PEERS)),
}


@pytest.mark.parametrize("name", FAILURES)
@pytest.mark.parametrize(("begin", "end"), [(2, 99), (0, 99), (0, 2), (2, 14)], ids=str)
def test_restarted_replica_has_the_frozen_parameters_of_its_state(run, name, begin, end):
    action, options = FAILURES[name]
    run.before(step=6, replica=0, do=action)
    run.train(LONG, *freeze(begin, end), *options)
    assert len(run.events(ReplicaFailed)) == 1 and run.events(SourceUsed)
    assert (moves(run, 12, 14), moves(run, 16, 20)) == (end < 12, end < 16)


@pytest.mark.parametrize("mode", ["float8", "synchronous", "alone", "default"])
@pytest.mark.parametrize(("begin", "end"), [(6, 14), (0, 14), (0, 6), (8, 99)], ids=str)
@pytest.mark.last_case_in_ci
def test_resume_gives_the_weights_of_one_start(run, mode, begin, end):
    options = CHECKPOINTS, *freeze(begin, end), *MODES[mode]
    run.train(*options, "training.steps=8")
    run.train(*options, LONG)
    resumed = run.replicas[0].model.state_dict()
    run.folder = run.folder.with_name("whole")
    run.train(*options, LONG)
    torch.testing.assert_close(resumed, run.replicas[0].model.state_dict(), atol=0, rtol=0)


def test_synchronous_replicas_have_the_weights_of_plain_torch(run):
    run.before(step=5, replica=1, do=kill)
    run.train(SYNCHRONOUS, *freeze(2, 6))
    expected = Reference().synchronous_steps(2)
    for is_trained, steps in ((False, 4), (True, 2)):
        expected.models[0].embedding.requires_grad_(is_trained)
        expected.synchronous_steps(steps)
    run.assert_weights(expected)


def test_resume_without_the_callback_trains_all_parameters(run):
    run.train(CHECKPOINTS, *freeze(0))
    frozen = run.replicas[0].model.embedding
    run.train(CHECKPOINTS, LONG)
    assert not torch.equal(frozen, run.replicas[0].model.embedding)


def test_resume_without_the_callback_keeps_what_was_frozen_during_the_steps(run):
    run.train(CHECKPOINTS, *freeze(2))
    frozen = run.replicas[0].model.embedding
    run.train(CHECKPOINTS, LONG)
    assert torch.equal(frozen, run.replicas[0].model.embedding)


class FreezesNewRun(Callback):
    def on_begin(self):
        if self.trainer.step == 0:
            self.trainer.model_parts[0].embedding.requires_grad_(False)


@pytest.mark.parametrize("name", ["own copy", "outer step", "synchronous"])
def test_restarted_replica_takes_over_what_the_set_up_of_its_state_has_frozen(run, name):
    action, options = FAILURES[name]
    run.before(step=6, replica=0, do=action)
    run.train(LONG, f"monarch.callbacks=[{__name__}.FreezesNewRun]", *options)
    assert run.events(SourceUsed) and torch.equal(run.replicas[0].model.embedding, Reference().weights["embedding"])


def test_change_that_a_cuda_graph_would_ignore_is_refused():
    model = torch.nn.Linear(2, 2)
    adapter = Mock(model_parts=[model], optimizers=Mock(optimizers=[torch.optim.SGD(model.parameters())]))
    freezing = Freezing(adapter)
    freezing.hold()
    model.bias.requires_grad_(False)
    freezing.release(ends_set_up=True)
    assert not freezing.refusal()
    model.weight.requires_grad_(False).grad = torch.ones(2, 2)
    assert "weight, which a CUDA graph ignores" in freezing.refusal() and model.weight.grad is None


class Unfreezes(Callback):
    def on_step(self):
        if self.trainer.step >= 5:
            self.trainer.model_parts[0].gain.requires_grad_(True)


class Adds(Callback):
    def on_step(self):
        if self.trainer.step == 5:
            group = self.trainer.optimizers.optimizers[0].param_groups[0]
            group["params"].append(self.trainer.model_parts[0].gain)
            group["param_names"].append("gain")


@pytest.mark.parametrize("options", [(), (SYNCHRONOUS,)], ids=str)
@pytest.mark.parametrize(("callback", "line"), [("Unfreezes", "has unfrozen gain"), ("Adds", "has added a parameter")])
def test_parameter_that_is_in_no_optimizer_is_refused_when_it_is_to_be_trained(run, callback, line, options):
    with pytest.raises(RunFailed, match=f"{line}.*have saved step"):
        run.train(CHECKPOINTS, "training.steps=90", f"monarch.callbacks=[{__name__}.{callback}]", *options)
    assert not run.events(ReplicaFailed)
    assert torch.equal(run.replicas[0].model.gain, Reference().weights["gain"])
    run.train(CHECKPOINTS, LONG, *options)
