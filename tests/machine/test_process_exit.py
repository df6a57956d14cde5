"""An exit that skips Python's shutdown still writes the files that a script has left open."""

import gzip
import subprocess
import sys

PROGRAM = """
import gzip, threading
from coterie.machine.processes.process_exit import exit_process
threading.Thread(target=threading.Event().wait, daemon=True).start()
plain, packed = open("log", "w"), gzip.open("log.gz", "wt")
plain.write("loss"), packed.write("loss")
exit_process(SystemExit(0))
"""


def test_open_files_keep_their_contents(tmp_path):
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True)
    assert (tmp_path / "log").read_text() == "loss"
    assert gzip.decompress((tmp_path / "log.gz").read_bytes()) == b"loss"
