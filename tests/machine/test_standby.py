"""A process that was started in advance behaves as if it had started with its arguments."""

import os
import subprocess
import sys

import pytest

from coterie.machine.processes.standby import Standby, can_stand_by

pytestmark = [pytest.mark.processes, pytest.mark.skipif(not can_stand_by(), reason="Needs POSIX.")]
CHILD = """
import os, sys
from coterie.machine.processes.standby import receive_arguments
(file,) = receive_arguments()
found = [*sys.argv[1:], *map(os.getenv, ("OWN", "NEW", "OLD")), sys.stdin.read()]
os.write(file, ascii(found).encode())
sys.exit(3)
"""
FORKING = f"""
import sys
from coterie.machine.processes.standby import Standby
copies = [Standby(["copy"], {{"OWN": name}}) for name in "ab"]
for each in copies:
    each.fork(lambda: exec({CHILD!r}))
for each in copies:
    each.begin(["x"], [1], b"input")
    print(each.process.wait(), flush=True)
"""


def test_a_new_interpreter_gets_arguments_variables_a_file_and_its_input(tmp_path, monkeypatch):
    monkeypatch.setenv("OLD", "old")
    standby = Standby([sys.executable, "-c", CHILD], {"OWN": "own"})
    standby.spawn()
    monkeypatch.delenv("OLD")
    monkeypatch.setenv("NEW", "new")
    monkeypatch.setenv("OWN", "the parent's")
    with (tmp_path / "file").open("wb") as file:
        assert standby.begin(["ü", ""], [file.fileno()], b"a\nb")
    assert standby.process.wait() == 3
    assert (tmp_path / "file").read_text() == ascii(["ü", "", "own", "new", None, "a\nb"])


def test_a_process_that_has_ended_does_not_begin():
    standby = Standby([sys.executable, "-S", "-c", ""], {})
    standby.spawn()
    standby.process.wait()
    assert not standby.begin([], [])


def test_a_process_that_hangs_before_it_is_ready_is_ended(monkeypatch):
    monkeypatch.setattr("coterie.machine.processes.standby.MAX_SILENCE_S", 0.2)
    standby = Standby([sys.executable, "-S", "-c", "import time; time.sleep(600)"], {})
    standby.spawn()
    assert not standby.begin([], [])
    assert standby.process.poll() is not None


@pytest.mark.skipif(not hasattr(os, "fork"), reason="Needs fork.")
def test_forked_copies_do_not_keep_each_others_input_open():
    lines = subprocess.check_output([sys.executable, "-c", FORKING], text=True).splitlines()
    assert lines == [f"{['x', name, None, None, 'input']}3" for name in "ab"]
