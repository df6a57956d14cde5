"""Only `machine/` uses what Windows lacks, and runs work on a stand-in for that system."""

from __future__ import annotations

import ast
import signal
import sys

import psutil
import pytest

from tests.support import interrupted_runs, process_checks
from tests.support.like_windows import POSIX_MODULES, POSIX_NAMES
from tests.support.other_desk import imitating_windows
from tests.support.source_tree import MODULES, dotted, imports, nodes, tree

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="The stand-in runs on Linux.")
LACKING = {f"{module}.{name}" for module, names in POSIX_NAMES.items() for name in names.split()}
# Windows has these, but they do something else there.
DIFFERENT = {"os.kill", "os.execl", "os.execv", "os.execve", "os.execvp", "os.waitpid"}
STARTERS = {"Popen", "create_subprocess_exec", "create_subprocess_shell"}
METHODS = {"add_signal_handler", "create_unix_server", "madvise", "recvmsg", "sendmsg"}
ARGUMENTS = {"creationflags", "pass_fds", "preexec_fn", "process_group", "start_new_session"}
USES = """
import importlib, os, pathlib, pkgutil, tempfile, torch, typer.testing
from torch import nn
import coterie
for found in pkgutil.walk_packages(coterie.__path__, "coterie."):
    if not found.name.endswith(("__main__", "ray.serve_app")):  # the latter imports Ray
        importlib.import_module(found.name)

from coterie.training.learner import LearnerSetup
from coterie.cli import app
from coterie.config.job import Job, TaskSpec
from coterie.machine.host.doctor import examine
from coterie.cluster.host.local_agents import can_raise_priority
from coterie.machine.processes.child_process import AdoptedProcess
from coterie.engines.simulation.simulation import Simulation
from coterie.machine.limits.throttle import make_throttles
from coterie.machine.limits.resources import read_resources
from coterie.machine.processes.parent_process import die_with_parent
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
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


def unportable_names(root):
    found = set(imports(root)) & (POSIX_MODULES | LACKING | DIFFERENT)
    for node in nodes(root):
        if isinstance(node, ast.Attribute):
            found |= {f"{getattr(node.value, 'id', '')}.{node.attr}"} & (LACKING | DIFFERENT)
        elif isinstance(node, ast.Call):
            name = getattr(node.func, "attr", None) or getattr(node.func, "id", "")
            found |= {name} & (STARTERS | METHODS)
            found |= {each.arg for each in node.keywords} & ARGUMENTS
    return found


@pytest.mark.smoke
def test_only_the_portable_layer_uses_what_windows_lacks():
    words = POSIX_MODULES | LACKING | DIFFERENT | STARTERS | METHODS | ARGUMENTS
    words |= {f"from {module} import" for module in POSIX_NAMES}
    texts = {path: path.read_text("utf-8") for path in MODULES if "machine" not in path.parts[-3:]}
    others = [path for path, text in texts.items() if any(word in text for word in words)]
    found = {dotted(path): names for path in others if (names := unportable_names(tree(path)))}
    assert not found, "Use the functions of machine/, or add one there."


@pytest.mark.parametrize(
    "source",
    [
        "import fcntl",
        "from os import killpg",
        "code == -signal.SIGKILL",
        "os.kill(pid, 0)",
        "subprocess.Popen(words)",
        "subprocess.run(words, pass_fds=[3])",
        "loop.add_signal_handler(2, stop)",
    ],
)
def test_each_kind_of_use_is_found(source):
    assert len(unportable_names(ast.parse(source))) == 1


@needs_linux
@pytest.mark.processes
@pytest.mark.parametrize(
    "is_windows",
    [pytest.param(True, marks=pytest.mark.smoke), pytest.param(False, marks=pytest.mark.slow)],
)
def test_processes_signals_and_locks_behave_alike(desk, is_windows):
    desk = imitating_windows(desk) if is_windows else desk
    done = desk.finish(desk.python(process_checks.__file__, "check_all"))
    assert (done.code, done.out) == (0, "well 你好\n"), done.err


@pytest.mark.slow
@needs_linux
@pytest.mark.processes
def test_one_machine_works_without_features_of_linux(desk):
    desk = imitating_windows(desk)
    done = desk.finish(desk.python("-c", USES))
    assert (done.code, done.out) == (0, "well\n"), done.err


@needs_linux
@pytest.mark.processes
@pytest.mark.slow
def test_a_run_survives_its_coordinator_and_is_saved_on_ctrl_c(desk):
    interrupted_runs.kill_and_interrupt(
        imitating_windows(desk),
        kill=psutil.Process.kill,
        press_ctrl_c=lambda command: command.send_signal(signal.SIGINT),
    )
