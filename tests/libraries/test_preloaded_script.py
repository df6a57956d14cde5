"""A Trainer script trains as it does alone if its libraries are imported before the fork."""

import pytest

from tests.libraries.forked_runs import SCRIPTS, Runs

pytestmark = [pytest.mark.processes, pytest.mark.slow]

FIRST_LINES = """import sys
from transformers import Trainer
print("forked:", "coterie.machine.processes.fork_server" in sys.modules)
"""


def test_forked_agents_reach_the_weights_of_the_plain_script(desk):
    script, runs = desk.folder / "train.py", Runs(desk)
    script.write_text(FIRST_LINES + (SCRIPTS / "with_trainer.py").read_text())
    (desk.folder / "common.py").write_text((SCRIPTS / "common.py").read_text())
    plain = desk.python(script, runs.plain, "{}")
    options = ["--agents", 2, "--exact", "--set", "agents.use_all=true", "--runs", desk.runs]
    finished = desk.run("run", *options, script, runs.shared, "{}")
    assert (finished.code, desk.finish(plain).code) == (0, 0), finished.err
    assert "forked: True" in (desk.runs / "train/agent-1.log").read_text()
    assert runs.weight_difference() < 1e-5
