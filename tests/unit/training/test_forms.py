"""A project trains alike however it is spelled and wherever it lies. The replicas are threads."""

import functools
import importlib
import inspect
import sys

import pytest

from monarch_titan.control.events import CodeWarning, OuterStep, ReplicaFinished
from monarch_titan.errors import ConfigError, RunFailed
from monarch_titan.rank.tensors import digest
from tests.support.parity import forms, kit, patterns
from tests.support.threads.actions import kill
from tests.support.threads.run import ThreadedRun

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank")]

PROJECTS = {
    "subclasses": """extended_step state_loaded_in_place registered_state wrapped_generator own_build own_loss
        own_metrics own_checkpointer distributed_sampler second_dataloader wrapped_loop""",
    "names": "any_names",
    "own_loop": "own_step_with_metrics while_loop own_optimizer",
    "bare_loop": "own_passes loop_over_the_dataloader state_that_is_shared_with_the_loader",
    "epochs": "epochs own_end",
}
REFUSED = {
    "rank_from_torch_distributed": "ByWorld gives several replicas the same batches",
    "prefetching_generator": "reads ahead of the batch that it hands out",
    "loop_over_a_range": "Ranging.train must loop while self.should_continue_training()",
    "own_checkpoint_writer": "Writing.dcp_save is not used",
    "loop_without_train_step": "Inline.train must take each step with self.train_step()",
}
FOR_MONARCH = {
    "subclasses": PROJECTS["subclasses"],
    "own_loop": "own_passes while_loop own_optimizer",
    "epochs": "epochs own_end",
}
"""These are also trained as subclasses of MonarchTrainer."""

JOB = """
def job():
    from monarch_titan import MonarchTrainer
    from tests.support.parity import small

    config = MonarchTrainer.Config.based_on(small.stock()) if {for_monarch} else small.stock()
    for name in {names}:
        config = globals()[name](config)
    return config
"""

OPTIONS = """
torchtitan = {{ module = "{module}", config = "job" }}
fault_tolerance.sync_steps = 4
monarch.num_replicas = 2
monarch.recovery = {{ backoff_seconds = 0, copy_interval = 0 }}
"""


def train(folder, form, names, *options, for_monarch):
    """Return the weights, calls, outer steps and messages of two replicas, of which one is killed."""
    package, source = forms.rewritten(inspect.getsource(patterns), form)
    module = f"{package}.{folder.name}" if package else folder.name
    (folder / f"{folder.name}.py").write_text(source + JOB.format(names=names.split(), for_monarch=for_monarch))
    (folder / "job.toml").write_text(OPTIONS.format(module=module))
    calls = []
    run = ThreadedRun(folder / "run")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kit, "note", lambda *note: calls.append(repr(note)))
        if package:
            home = importlib.import_module(package)
            patch.setattr(home, "__path__", [*home.__path__, str(folder)])
        else:
            patch.setattr(sys, "path", [str(folder), *sys.path])
        if names not in REFUSED:
            run.before(step=6, replica=1, do=kill)
        try:
            run.train(*options, config=folder / "job.toml", survives=ConfigError)
        except RunFailed as failure:
            return {"refusal": str(failure), "outer steps": run.events(OuterStep)}
    return {
        "weights": [digest(run.replicas[each].model.parameters()) for each in run.events(ReplicaFinished, "replica")],
        "calls": sorted(calls),
        "outer steps": sorted(run.events(OuterStep, "replica", "step", "weight", committed=True)),
        "warnings": sorted(each for each in run.events(CodeWarning, "reason") if "not one number" not in each),
        "texts": sorted(each for each in run.events(CodeWarning, "reason") if "not one number" in each),
    }


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return functools.cache(lambda *given, **named: train(tmp_path_factory.mktemp("project_"), *given, **named))


@pytest.mark.parametrize("form", forms.FORMS, ids=lambda form: form.__name__)
@pytest.mark.parametrize("name", PROJECTS)
@pytest.mark.last_case_in_ci
def test_plain_trainer(trained, name, form):
    expected = trained(forms.as_written, PROJECTS[name], for_monarch=False)
    assert expected["warnings"] == []
    assert trained(form, PROJECTS[name], for_monarch=False) == expected


@pytest.mark.parametrize("form", [forms.as_written, *forms.FORMS], ids=lambda form: form.__name__)
@pytest.mark.parametrize("name", REFUSED)
def test_pattern_that_replicas_cannot_train_is_refused_before_an_outer_step(trained, name, form):
    result = trained(form, name, for_monarch=False)
    assert REFUSED[name] in result["refusal"] and not result["outer steps"]


@pytest.mark.parametrize("form", forms.FORMS, ids=lambda form: form.__name__)
@pytest.mark.parametrize("name", FOR_MONARCH)
@pytest.mark.last_case_in_ci
def test_subclass_of_monarch_trainer(trained, name, form):
    expected = trained(forms.as_written, FOR_MONARCH[name], for_monarch=True)
    assert expected["warnings"] == []
    assert trained(form, FOR_MONARCH[name], for_monarch=True) == expected
