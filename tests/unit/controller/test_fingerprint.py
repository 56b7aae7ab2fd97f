"""Which members of an exchange continue when they differ."""

import pytest

from monarch_titan.control.events import ReplicaFailed, ReplicasDiffer
from monarch_titan.control.fingerprint import StateFingerprint, difference, right_members
from monarch_titan.control.trainer_reports import MembersDiffer
from tests.support.controller import settle, train

SAME = StateFingerprint(attempt=0, step=20, lineage=1, settings=2, checksum=3)
OTHER = SAME._replace(checksum=4)


@pytest.mark.parametrize(
    ("members", "what", "right"),
    [
        ([SAME, SAME._replace(attempt=3, healed=True, changed=True)], "", []),
        ([OTHER, SAME, SAME], "global parameters", [1, 2]),
        ([OTHER, SAME], "global parameters", []),
        ([OTHER._replace(changed=True), SAME], "global parameters", [1]),
        ([OTHER._replace(changed=True), OTHER, SAME], "global parameters", [2]),
        ([OTHER, OTHER._replace(healed=True), SAME], "global parameters", []),
        ([SAME._replace(step=18), SAME], "step", [1]),
        ([SAME, SAME._replace(settings=5), SAME], "outer settings", [0, 2]),
        ([SAME, OTHER._replace(lineage=5)], "history", [0]),
    ],
)
def test_right_members(members, what, right):
    members = dict(enumerate(members))
    assert (difference(members), right_members(members)) == (what, right)


def test_minority_is_restarted_once_however_many_members_report():
    async def scenario(run):
        first = [run[replica] for replica in range(3)]
        for replica in first:
            replica.report(MembersDiffer, 0, outer_step=4, members={0: SAME, 1: OTHER, 2: SAME})
            await settle()

    run = train(scenario)
    assert [(each.right, each.wrong, each.what) for each in run.events(ReplicasDiffer)] == [
        ([0, 2], [1], "global parameters")
    ]
    assert [each.replica for each in run.events(ReplicaFailed)] == [1] and run[1].launch.sources.heals


def test_run_fails_if_no_member_is_known_to_be_right():
    async def scenario(run):
        for replica in range(2):
            run[replica].report(MembersDiffer, 0, outer_step=4, members={0: SAME, 1: OTHER})

    run = train(scenario, num_replicas=2)
    assert (
        run.reason == "replicas 0 and 1 differ after outer step 4, on rank 0" and len(run.events(ReplicasDiffer)) == 1
    )
