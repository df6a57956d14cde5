"""Ending a process together with those that it has started."""

import subprocess

import pytest

from coterie.machine.processes.child_process import kill_with_descendants


@pytest.mark.processes
def test_a_grandchild_ends_too():
    with subprocess.Popen(["sh", "-c", "sleep 600 & echo; wait"], stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        kill_with_descendants(child)
        assert child.communicate(timeout=30)[0] == b""  # The grandchild holds the pipe open.
