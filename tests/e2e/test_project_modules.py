"""Commands work in a project whose modules have the names of standard or installed ones."""

import re
import shlex
import shutil
import sys
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

from tests.support.served_run import infer, make_run

pytestmark = [pytest.mark.processes, pytest.mark.cold, pytest.mark.slow]

EXAMPLES = Path(__file__).parents[2] / "examples"
SHARED_BATCHES = """
import coterie, torch
model = torch.nn.Linear(8, 4)
samples = torch.utils.data.TensorDataset(torch.randn(512, 8), torch.randint(4, (512,)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(samples, batch_size=64)
model, optimizer, loader = coterie.join().prepare(model, optimizer, loader)
for inputs, targets in loader:
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(inputs), targets).backward()
    optimizer.step()
"""


@contextmanager
def own_modules(folder):
    """Write the modules, and fail if they are imported, even if the importer hides the error."""
    log = folder / ".imported"
    source = (
        f"import sys\nwith open({str(log)!r}, 'a') as log: print(__name__, sys.argv, file=log)\n"
    )
    for name in ("secrets", "random", "queue"):
        (folder / f"{name}.py").write_text(source)
    yield
    assert not log.exists(), log.read_text()


@pytest.fixture
def project(desk, monkeypatch):
    monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
    with own_modules(desk.folder):
        yield desk


@pytest.fixture(scope="module")
def trained(shared_desk):
    """A project with a run that one agent has trained."""
    np.save(shared_desk.folder / "new.npy", np.eye(8, dtype=np.float32))
    (shared_desk.folder / "new.csv").write_text("a,b,c,d,e,f,g,h,label\n1,0,0,0,0,0,0,0,0\n")
    with own_modules(shared_desk.folder):
        succeed(shared_desk, "train", shared_desk.job(agents=1))
        yield shared_desk


def succeed(desk, *words):
    done = desk.run(*words)
    assert done.code == 0, done.out + done.err
    return done


def first_url(process):
    lines = []
    for line in process.stdout:
        if found := re.search(r"http://127\.0\.0\.1:\d+", line):
            return found[0]
        lines.append(line)
    raise AssertionError("".join(lines) + process.stderr.read())


@pytest.mark.parametrize("fork", ["on", "off"])
def test_agents_train_beside_such_modules(project, monkeypatch, fork):
    monkeypatch.setenv("COTERIE_FORK", fork)
    succeed(project, "train", project.job())


@pytest.mark.parametrize("fork", ["on", "off"])
def test_the_project_hides_installed_packages(project, monkeypatch, fork):
    """pytest installs `iniconfig`, and Coterie imports neither it nor `colorsys`."""
    monkeypatch.setenv("COTERIE_FORK", fork)
    for name in ("iniconfig", "colorsys"):
        (project.folder / f"{name}.py").write_text("IS_OWN = True\n")
    with (project.folder / "shop.py").open("a") as file:
        file.write("\nfrom iniconfig import IS_OWN\nfrom colorsys import IS_OWN\n")
    succeed(project, "train", project.job())


def test_stages_train(project):
    data = {"train": "shop:samples", "test": "shop:samples"}
    task = {"model": "shop:net", **data, "blocks": ".", "stages": 2}
    succeed(project, "train", project.job(task=task, strategy=None))


def test_environments_run_in_subprocesses(project):
    (project.folder / "world.py").write_text(
        "import gymnasium\ndef make():\n    return gymnasium.make('CartPole-v1')\n"
    )
    settings = {"subprocesses": True, "num_environments": 1, "test_episodes": 1}
    algorithm = {"call": "ppo", "with": settings}
    task = {"kind": "reinforcement", "environment": "world:make", "algorithm": algorithm}
    job = project.job(task=task, until={"steps": 1}, agents=1, strategy=None)
    assert "restarted" not in succeed(project, "train", job).out


@pytest.mark.parametrize(
    "script",
    ["import torch\ntorch.distributed.init_process_group('gloo')\n", SHARED_BATCHES],
    ids=["real-ranks", "shared-batches"],
)
def test_a_script_in_a_subfolder_still_imports_from_the_working_folder(project, script):
    (project.folder / "tools").mkdir()
    (project.folder / "tools/train.py").write_text(f"import shop\n{script}")
    succeed(project, "run", "--agents=2", "tools/train.py")


def test_a_machine_joins_from_the_project(project):
    job = project.job(agents={"local": 0, "remote": 1})
    up = project.start("up", job, "--listen", "127.0.0.1:0", "--json")
    line = next(line for line in up.stderr if "coterie join" in line)
    succeed(project, *shlex.split(line)[1:])
    assert project.finish(up).code == 0


@pytest.mark.parametrize(
    "command",
    [
        "predict small new.npy",
        "predict small new.npy --agents 2",
        "export small --to torch-export",
        "explain small",
        "audit small",
        "plot small --out curves.png",
        "evaluate small new.csv",
        "doctor",
    ],
)
def test_commands_beside_a_finished_run(trained, command):
    succeed(trained, *command.split())


@pytest.mark.parametrize("options", ["", "--replicas 2", "--stages 2"])
def test_serve(project, options):
    make_run(project.runs)
    server = project.start("serve", "double", "--port", 0, *options.split())
    assert infer(first_url(server)) == [2, 4]
    server.terminate()
    project.finish(server)


def test_dashboard(trained):
    (trained.folder / "token").write_text("a-token-for-this-test")
    server = trained.start("dashboard", "--port", 0, "--token-file", "token")
    headers = {"Authorization": "Bearer a-token-for-this-test"}
    request = urllib.request.Request(f"{first_url(server)}/metrics", headers=headers)
    with urllib.request.urlopen(request) as page:
        assert b"small" in page.read()
    server.terminate()
    trained.finish(server)


def test_a_guest_joins_a_federation(project):
    shutil.copytree(EXAMPLES / "19_federated", project.folder, dirs_exist_ok=True)
    columns = "worst radius,worst texture,worst smoothness,worst concave points,diagnosis\n"
    rows = "".join(f"{n},1,2,3,{name}\n" for n in range(16) for name in ("malignant", "benign"))
    (project.folder / "north.csv").write_text(columns + rows)
    settings = ("--set=federation.guests=[north]", "--set=until.rounds=2")
    owner = project.start("federate", "job.yaml", "--set=listen=127.0.0.1:0", *settings)
    endpoint = project.await_event(lambda event: event["kind"] == "run", "clinics")["endpoint"]
    key = "runs/clinics/north.guest.key"
    succeed(project, "join", endpoint, "--key", key, "--data", "north.csv", "--yes")
    assert project.finish(owner).code == 0


def test_the_pool_runs_each_kind_of_job(project):
    np.save(project.folder / "new.npy", np.eye(8, dtype=np.float32))
    (project.folder / "tools").mkdir()
    (project.folder / "tools/train.py").write_text(SHARED_BATCHES)
    job = project.job(agents=None)
    succeed(project, "submit", "train", job)
    succeed(project, "submit", "--sweep", "batch=32,64", "--name", "grid", "train", job)
    succeed(project, "submit", "run", "tools/train.py")
    succeed(project, "submit", "predict", "small", "new.npy", "--out", "predictions.csv")
    succeed(project, "submit", "export", "small", "--to", "safetensors", "--out", "m.safetensors")
    pool = project.start("pool", "--listen", "127.0.0.1:0")
    jobs = succeed(project, "wait", "--json").answer["jobs"]
    assert [each["state"] for each in jobs] == ["done"] * 6
    assert (project.folder / "predictions.csv").exists()
    assert (project.folder / "m.safetensors").exists()
    pool.terminate()
    project.finish(pool)


def test_a_queued_program_imports_the_modules_of_its_project(desk, monkeypatch):
    monkeypatch.setenv("COTERIE_POOL", str(desk.folder / ".pool"))
    for name in ("secrets", "random", "queue"):
        (desk.folder / f"{name}.py").write_text(f"VALUE = 'own {name}'\n")
    (desk.folder / "report.py").write_text(
        "import secrets, random, queue\n"
        "with open('report.txt', 'w') as file:\n"
        "    print(secrets.VALUE, random.VALUE, queue.VALUE, sep=', ', file=file)\n"
    )
    succeed(desk, "submit", sys.executable, "report.py")
    pool = desk.start("pool", "--listen", "127.0.0.1:0")
    succeed(desk, "wait")
    assert (desk.folder / "report.txt").read_text() == "own secrets, own random, own queue\n"
    pool.terminate()
    desk.finish(pool)
