"""The evaluation of the sum between hosts. ``tests/gpu/nccl`` runs the sum."""

import pytest

from monarch_titan.gpu_check.cluster_sum import BYTES, finding_of, transports

LINE = "node1:7:7 [0] NCCL INFO Channel 00/0 : 0[0] -> 1[0] {}\n"


@pytest.mark.parametrize(
    ("route", "transport"),
    [
        ("[send] via NET/Socket/0", "NET/Socket"),
        ("[receive] via NET/Socket/0/Shared", "NET/Socket"),
        ("[send] via NET/IB/3/GDRDMA", "NET/IB/GDRDMA"),
        ("[send] via NET/IB/12(4)/GDRDMA/Shared", "NET/IB/GDRDMA"),
        ("[send] via NET/IB/0 comm 0x55d0 nRanks 02", "NET/IB"),
        ("[send] via NET/AWS Libfabric/1/GDRDMA", "NET/AWS Libfabric/GDRDMA"),
        ("via P2P/MNNVL", "P2P/MNNVL"),
    ],
)
def test_transport_is_read_from_the_log(route, transport):
    assert transports("NCCL INFO Channel 00/02 : 0 1\n" + 2 * LINE.format(route)) == [transport]


def test_slowest_gpu_sets_the_rate_and_every_transport_is_named():
    fast, slow = {"seconds": 0.01, "transports": ["NET/IB"]}, {"seconds": 8 * BYTES / 1e9, "transports": ["NET/Socket"]}
    finding = finding_of({"a": [fast, fast], "b": [fast, slow], "c": [fast, fast], "d": [fast, fast]})
    assert not finding.wrong
    assert finding.message == (
        "8 GPUs of a, b, c and 1 more all-reduce at once, "
        "each sends 1.5 Gbit/s over NET/IB and NET/Socket (TCP, not RDMA)"
    )


def test_errors_are_grouped_by_cause():
    results = {f"n{index}": [{"error": "timed out"}] * 2 for index in range(5)} | {"bad": [{"error": "no GPU"}]}
    finding = finding_of(results)
    assert (
        finding.wrong
        and finding.message
        == "the all-reduce between the hosts has failed: n0, n1, n2 and 2 more: timed out; bad: no GPU"
    )
