"""What a run says where it is not on the terminal."""

import subprocess
import sys

PROGRAM = """\
import logging, os, sys
from pathlib import Path
from monarch_titan.runtime.file_io import output_to
logging.getLogger().addHandler(logging.NullHandler())
with output_to(Path(sys.argv[1])):
    print("printed")
    os.system("echo a child")
    logging.getLogger("monarch_titan.some").warning("each process starts from nothing")
print("on the terminal")
"""


def test_what_is_printed_and_warned_of_goes_to_the_log(tmp_path):
    log = tmp_path / "controller.log"
    command = [sys.executable, "-c", PROGRAM, str(log)]
    assert subprocess.run(command, check=True, capture_output=True, text=True).stdout == "on the terminal\n"
    assert sorted(log.read_text().splitlines()) == ["a child", "each process starts from nothing", "printed"]
