"""Values that differ between the ranks of a replica. One process plays four ranks."""

import pytest
import torch
import torch.distributed as dist

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.config.loader import load
from monarch_titan.errors import ConfigError
from monarch_titan.resume.checks import require_whole_user_states
from monarch_titan.titan.saving.checkpoint_reader import CheckpointReader, load_alone
from monarch_titan.training.recovery import pickles
from monarch_titan.training.saving.rank_files import SaveActivity, SavingPeer, SharedFiles
from monarch_titan.training.saving.rank_layout import RankLayout
from monarch_titan.training.saving.rank_values import RankValues
from monarch_titan.training.saving.save import CapturedState, TensorAccess, TensorSharing, _Writer

PIPELINE = RankLayout(pp=2, dp=2)
REPORTING = 2
LARGE = 100_000


def state_of(rank):
    user = {"best": rank, "of_stage": torch.full((LARGE,), rank // 2.0), "common": torch.ones(LARGE)}
    return {"user": user | {"ragged": torch.ones(rank)}, "dataloader": {"next": rank % 2}}


@pytest.fixture
def step(tmp_path, monkeypatch):
    tensors = TensorAccess(sharing=lambda *_: TensorSharing.OWN, equal={}, reader=lambda tensor: lambda: tensor)
    with monkeypatch.context() as patch:
        patch.setattr(dist, "get_world_size", lambda: 4)
        patch.setattr(dist, "get_rank", lambda: 0)
        ranks = [CapturedState(state_of(rank), tensors, bool, reports=rank == REPORTING) for rank in range(4)]
    plans, metadata = ranks[0].create_global_plan([each.create_local_plan() for each in ranks])
    savers = [SavingPeer(folder=tmp_path, is_done=bool)]
    results = []
    for rank, plan in enumerate(plans):
        shares = SharedFiles(savers=savers, own=0, rank=rank, occasion="", activity=SaveActivity(), longest_wait=1)
        writer = _Writer(tmp_path, shares, b"")
        results.append(writer.write_data(plan, ranks[rank]).value())
    writer.finish(metadata, results)
    return tmp_path


def loaded(step, planner, ragged=REPORTING):
    user = {"best": None, "of_stage": torch.full((LARGE,), -1.0), "common": torch.zeros(LARGE)}
    state = {"user": user | {"ragged": torch.zeros(ragged)}, "dataloader": {"next": None}}
    load_alone(state, CheckpointReader(step), planner)
    return state


def test_each_rank_gets_its_own_values_and_equal_ones_are_stored_once(step):
    for rank in range(4):
        torch.testing.assert_close(loaded(step, RankValues(rank, PIPELINE, PIPELINE), rank), state_of(rank))
    assert sum(path.stat().st_size for path in step.iterdir()) // (4 * LARGE) == 3


def test_other_ranks_are_refused_unless_the_tensors_that_differ_are_excluded(step):
    point = ResumePoint(step=1, replicas=[0], step_dirs={0: step}, options=PIPELINE.record())

    def require(*excluded):
        options = "checkpoint.enable=true", f"checkpoint.exclude_from_loading={list(excluded)}"
        require_whole_user_states(load("llama3_debug", *options), point)

    with pytest.raises(ConfigError, match=r"because user\.of_stage has other tensors on each.* add 'user\.of_stage'"):
        require("user.ragged")
    require("user.ragged", "user.of_stage")
    require("user")


def test_excluded_key_keeps_its_present_value(step):
    user = loaded(step, RankValues(0, RankLayout(dp=2, tp=2), PIPELINE, ["user.of_stage", "user.ragged"]), 7)["user"]
    assert len(user["ragged"]) == 7
    assert user["of_stage"].eq(-1).all() and user["common"].eq(1).all()


def test_other_layout_gets_the_values_of_the_reporting_rank_and_the_position_of_its_reader(step):
    for rank in range(4):
        state = loaded(step, RankValues(rank, RankLayout(dp=2, tp=2), PIPELINE))
        torch.testing.assert_close(state, state_of(REPORTING) | {"dataloader": {"next": rank // 2}})


def test_torchs_own_planner_gets_the_values_of_the_reporting_rank(step):
    torch.testing.assert_close(loaded(step, None), state_of(REPORTING))


def test_large_tensor_of_a_callback_has_the_same_bytes_on_all_ranks():
    tensors = [torch.ones(LARGE), torch.ones(LARGE)]
    first, second = (pickles.dumps([rank, each, each]) for rank, each in enumerate(tensors))
    assert first[1] == second[1]
    assert len(second[0]) < 100
    rank, tensor, same = pickles.loads(*second)
    assert rank == 1
    assert tensor is same
    assert tensor.equal(tensors[1])
