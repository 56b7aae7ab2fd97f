"""The requests with which ranks list a streamed dataset, counted by a stand-in for the Hub."""

import os
import subprocess
import sys

import pytest

from monarch_titan.titan.hf.hub_requests import LISTING, QUOTA
from tests.support import ROOT
from tests.support.hub import Hub

pytestmark = pytest.mark.slow


def stream(folder, ranks, refusals=0):
    folder.mkdir(exist_ok=True)
    with Hub(refusals) as hub:
        command = [sys.executable, "-m", "tests.support.programs.hub_readers", folder / "answers", str(ranks)]
        environment = os.environ | hub.environment(folder / "home")
        printed = subprocess.check_output(command, cwd=ROOT, env=environment, text=True, timeout=300)
    return hub.requests, printed


@pytest.mark.parametrize("ranks", [8, 64])
@pytest.mark.not_in_ci
def test_requests_do_not_grow_with_the_ranks(tmp_path, ranks):
    alone, _ = stream(tmp_path / "one", 1)
    many, _ = stream(tmp_path / "many", ranks)
    print(alone, many)
    # A request that spans the end of its claim is made twice.
    assert 0 < many["api"] <= alone["api"] + 2 and many["other"] <= alone["other"] + 2


@pytest.mark.not_in_ci
def test_used_up_quota_is_named_and_waited_for(tmp_path):
    assert stream(tmp_path, 2, refusals=2)[1].splitlines() == [QUOTA] * 2


def test_tokens_are_not_stored():
    assert LISTING.fullmatch("/api/datasets/allenai/c4/tree/main/en")
    assert not LISTING.fullmatch("/api/datasets/allenai/c4/xet-read-token/main")
