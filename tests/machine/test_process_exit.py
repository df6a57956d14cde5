"""An exit that skips Python's shutdown still writes the files that a script has left open."""

import gzip
import subprocess
import sys

import pytest

PROGRAM = """
import gzip, threading
from coterie.machine.processes.process_exit import exit_process
threading.Thread(target=threading.Event().wait, daemon=True).start()
plain, packed = open("log", "w"), gzip.open("log.gz", "wt")
plain.write("loss"), packed.write("loss")
exit_process(SystemExit())
"""


def test_open_files_keep_their_contents(tmp_path):
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True)
    assert (tmp_path / "log").read_text() == "loss"
    assert gzip.decompress((tmp_path / "log.gz").read_bytes()) == b"loss"


FROZEN = """
import gc, sys, threading
from coterie.machine.processes.process_exit import exit_process
class Extension:
    def __del__(self, write=sys.stderr.write):
        write("leaked")
if sys.argv[1] == "True":
    threading.Thread(target=threading.Event().wait, daemon=True).start()
extension, log = Extension(), open("log", "w")
log.write("loss")
gc.freeze()
exit_process(SystemExit("No data."))
"""


@pytest.mark.parametrize("has_daemon", [False, True])
def test_frozen_objects_are_flushed_but_not_reported_as_leaks(tmp_path, has_daemon):
    command = [sys.executable, "-c", FROZEN, str(has_daemon)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (1, "No data.\n")
    assert (tmp_path / "log").read_text() == "loss"
