"""The agents of `coterie join --all-gpus` end with their parent, and a failure stops no other."""

import signal
import sys
from pathlib import Path

import pytest

from coterie.launch.processes import gpu_agents

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform != "linux", reason="signals")]

AGENT = """
import os, signal, sys, time
from pathlib import Path
if os.environ["CUDA_VISIBLE_DEVICES"] == "5":
    Path("failed").touch()
    sys.exit(3)
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
while not Path("failed").exists():
    time.sleep(0.01)
os.kill(os.getppid(), signal.SIGTERM)
signal.sigwait({signal.SIGTERM})
Path("left").write_text(sys.argv[-1])
"""


def test_sigterm_reaches_the_agent_that_has_outlived_a_failure(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(gpu_agents, "JOIN_COMMAND", (sys.executable, "-c", AGENT))
    handler = signal.getsignal(signal.SIGTERM)
    variables = gpu_agents.gpu_variables("box", ["5", "7"])
    assert gpu_agents.join_in_children([], Path("join.key"), variables) in (3, 143)
    assert Path("left").read_text() == "--name=box-gpu1"
    assert signal.getsignal(signal.SIGTERM) is handler
