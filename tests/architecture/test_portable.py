"""One machine needs nothing that only Linux has: everything runs without it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support.like_windows import LIKE_WINDOWS

SRC = Path(__file__).resolve().parents[2] / "src"
USES = """
import coterie
for found in pkgutil.walk_packages(coterie.__path__, "coterie."):
    if not found.name.endswith(("__main__", "ray.serve_app")):  # the latter imports Ray
        importlib.import_module(found.name)

from coterie.training.learner import LearnerSetup
from coterie.cli import app
from coterie.config.job import Job, TaskSpec
from coterie.machine.doctor import examine
from coterie.engines.processes.local_processes import can_raise_priority
from coterie.machine.child_process import AdoptedProcess
from coterie.engines.simulation.simulation import Simulation
from coterie.machine.throttle import make_throttles
from coterie.machine.resources import read_resources
from coterie.machine.parent_process import die_with_parent
from coterie.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.runs.log.audit import audit
from coterie.world import Device, Link, World

pairs = torch.utils.data.TensorDataset(torch.eye(8, 2), torch.arange(8) % 2)
task = coterie.Supervised("eye", lambda: nn.Linear(2, 2), pairs, pairs)
spec = TaskSpec(model="m:n", train="m:t", test="m:t")
sgd = lambda parameters: torch.optim.SGD(parameters, lr=0.1)
job = Job(name="x", task=spec, optimizer="m:o", batch=4, until={"epochs": 3}, agents=2,
          strategy="local-sgd(2)")
world = World(tuple(Device(n, 0.01, 0.01, 64) for n in "ab"), (Link("a", "b", 1e-4, 1e8),), 4, 8)
outcome = Simulation(job, LearnerSetup(task, sgd), world).run()
told = [{"kind": "task", "num_train": 8}, *outcome.events]
assert audit(told).is_exact and outcome.summary["epochs"] >= 3, outcome.summary

folder = pathlib.Path(tempfile.mkdtemp())
alone = coterie.train(task, sgd, 4, {"steps": 3}, runs=folder, show=lambda event: None)
assert (alone.exit_code, alone.summary["steps"]) == (0, 3)

keys = CoordinatorKeys.make()
keys.join_key.write(folder / "join.key")
assert JoinKey.read(folder / "join.key") == keys.join_key
assert read_resources().cores >= 1 and make_throttles({"a": 0.5})["a"].duty.fraction == 0.5
assert examine("127.0.0.1:0", spin_s=0.01).as_dict()["facts"]
assert AdoptedProcess(os.getpid()).poll() is None and not can_raise_priority()
die_with_parent(os.getppid())
told = typer.testing.CliRunner().invoke(app, ["top", str(folder / "eye"), "--json"])
assert told.exit_code == 0, told
print("well")
"""


def test_one_machine_works_without_features_of_linux() -> None:
    done = subprocess.run(
        [sys.executable, "-c", LIKE_WINDOWS + USES],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "PYTHONPATH": str(SRC)},
    )
    assert (done.returncode, done.stdout) == (0, "well\n"), done.stderr
