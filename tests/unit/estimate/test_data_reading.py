"""``plan`` tells whether the steps would wait for their data."""

import gzip

import pytest

from monarch_titan.cli.main import main
from tests.support.data_files import jsonl, numbered


@pytest.mark.parametrize(("files", "waits"), [(1, True), (128, False)])
def test_steps_wait_for_too_few_compressed_files(tmp_path, capsys, files, waits):
    for number in range(files):
        (tmp_path / f"{number}.jsonl.gz").write_bytes(gzip.compress(jsonl(numbered(number, range(9)))))
    data = "dataloader.dataset=local_text", f"dataloader.dataset_path={tmp_path}"
    assert main(["plan", "llama3_8b_diloco", "--gpu", "H100-80GB", "--hosts", "2048", *data]) == 0
    printed = capsys.readouterr().out
    assert ("of the time; split the data into a file for every 8 ranks" in printed) == waits
    assert ("of a core, during the step" in printed) != waits
