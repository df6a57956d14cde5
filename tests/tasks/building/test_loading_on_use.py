"""A job imports only its own kind of task, and a new kind needs one entry outside its own files."""

import json
import os
import pkgutil
import shutil
import subprocess
import sys
from typing import get_args

import pytest

from coterie.config.task_specs import AnySpec
from coterie.tasks import type_checks
from coterie.tasks.building.table_task import FactorisedTableTask
from coterie.tasks.fine_tuning import LanguageModel
from coterie.tasks.multi_task.task import MultiTask
from coterie.tasks.reinforcement import PPO
from coterie.tasks.sharing.datasets import RemoteTensors
from tests.support.source_tree import SRC

MAX_STARTER_MODULES = 480  # with about 60 for the checks of the data and the delivered model
OTHER_KINDS = (
    "coterie.llm",
    "coterie.tasks.environments",
    "coterie.tasks.multi_agent",
    "coterie.tasks.reinforcement",
    "coterie.training.policy_evaluator",
)
LIST_MODULES = "print(json.dumps([name for name in sys.modules if name.startswith('coterie')]))"
TRAIN_STARTER = f"""
import json, sys
from coterie.cli import app
assert not app(["train", "job.yaml", "--set", "until.epochs=1"], standalone_mode=False)
{LIST_MODULES}
"""
PRELOAD = f"""
import json, sys
from coterie.launch.processes.preload import preload
preload("task", "")
{LIST_MODULES}
"""

TOY_SECTION = """
from typing import Literal

from coterie.config.precision import Precision
from coterie.config.task_section import TaskSection


class PolynomialSpec(TaskSection):
    kind: Literal["polynomial"] = "polynomial"
    train: str
    degree: int = 1
    precision: Precision = "auto"

    builder = "coterie.tasks.polynomial:Polynomial"
    model_builder = "coterie.tasks.polynomial:trained_model"
    preprocessing_keys = frozenset({"degree"})

    @property
    def scores(self):
        return ("fit",)

    def describe(self):
        return f"fits a polynomial to {self.train}"
"""
TOY_TASK = """
import json
from pathlib import Path

import torch

from coterie.types import Batch


class Powers(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x ** torch.arange(1, self.in_features + 1))


class Polynomial:
    kind = "polynomial"

    def __init__(self, name, spec, root):
        self.name = name
        self.spec = spec
        self.args = spec.model_dump(exclude={"kind"})
        self.points = torch.tensor(json.loads(Path(root, spec.train).read_text()))
        self.num_train = len(self.points)

    def build(self):
        return Powers(self.spec.degree, 1)

    def fetch(self, indices):
        return Batch(self.points[list(indices)].split(1, dim=1), len(indices))

    def loss(self, model, batch):
        x, y = batch.data
        return (model(x) - y).square().mean()

    def score(self, model):
        loss = self.loss(model, self.fetch(range(self.num_train))).item()
        return {"fit": -loss, "test_loss": loss}


def trained_model(spec, root, weights, signature):
    return Powers(spec.degree, 1), weights
"""
TOY_JOB = {
    "name": "toy",
    "task": {"kind": "polynomial", "train": "points.json", "degree": 2},
    "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.5}},
    "batch": 32,
    "until": {"fit": -1e-5, "epochs": 200},
    "score_every": 10,
}
LOAD_TOY = """
import coterie, torch
print(coterie.load("runs/toy", device="cpu")(torch.tensor([[0.5], [-1.0]])).flatten().tolist())
"""


def python(folder, *words, sources=SRC):
    """Run a new interpreter that imports Coterie from `sources`."""
    return subprocess.run(
        [sys.executable, *words],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(sources)},
        capture_output=True,
        text=True,
        check=False,
    )


def last_value(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("spec", get_args(AnySpec), ids=lambda spec: spec.__name__)
def test_the_code_that_a_kind_names_exists(spec):
    for name in filter(None, (*spec.code_names(), spec.model_builder)):
        assert callable(pkgutil.resolve_name(name))


def test_each_check_recognises_only_its_own_class():
    checks = {
        LanguageModel: type_checks.is_language_model,
        MultiTask: type_checks.is_multi_task,
        PPO: type_checks.is_reinforcement,
        FactorisedTableTask: type_checks.is_table,
        RemoteTensors: type_checks.is_remote,
    }
    for task_class in checks:
        task = object.__new__(task_class)
        assert [each for each, check in checks.items() if check(task)] == [task_class]


@pytest.mark.processes
@pytest.mark.cold
def test_the_starter_job_imports_no_other_kind(tmp_path):
    assert python(tmp_path, "-m", "coterie.cli", "init").returncode == 0
    modules = last_value(python(tmp_path, "-c", TRAIN_STARTER))
    assert (tmp_path / "runs/job/best.safetensors").is_file()
    assert [name for name in modules if name.startswith(OTHER_KINDS)] == []
    assert len(modules) <= MAX_STARTER_MODULES


@pytest.mark.processes
@pytest.mark.cold
@pytest.mark.slow
def test_the_fork_server_preloads_the_kinds(tmp_path):
    needed = {name.partition(":")[0] for spec in get_args(AnySpec) for name in spec.code_names()}
    needed.add("coterie.training.policy_evaluator")
    assert needed - set(last_value(python(tmp_path, "-c", PRELOAD))) == set()


@pytest.mark.processes
@pytest.mark.cold
@pytest.mark.slow
@pytest.mark.parametrize("num_agents", [1, 2])
def test_a_new_kind_trains_and_loads_after_one_entry_in_the_list_of_kinds(tmp_path, num_agents):
    sources = tmp_path / "src"
    package = shutil.copytree(SRC / "coterie", sources / "coterie")
    (package / "config/polynomial_spec.py").write_text(TOY_SECTION, "utf-8")
    (package / "tasks/polynomial.py").write_text(TOY_TASK, "utf-8")
    kinds = package / "config/task_specs.py"
    entry = "from coterie.config.polynomial_spec import PolynomialSpec\n"
    entry += "AnySpec = (PolynomialSpec |"
    kinds.write_text(kinds.read_text("utf-8").replace("AnySpec = (", entry), "utf-8")

    (project := tmp_path / "project").mkdir()
    points = [(x / 16, 3 * (x / 16) ** 2 - x / 16 + 2) for x in range(-16, 16)]
    (project / "points.json").write_text(json.dumps(points), "utf-8")
    (project / "job.yaml").write_text(json.dumps(TOY_JOB | {"agents": num_agents}), "utf-8")
    train = ("-m", "coterie.cli", "train", "job.yaml")
    trained = python(project, *train, sources=sources)
    assert trained.returncode == 0, trained.stdout + trained.stderr

    predictions = last_value(python(project, "-c", LOAD_TOY, sources=sources))
    assert predictions == pytest.approx([2.25, 6.0], abs=0.02)
    resumed = python(project, *train, "--resume", "--set", "task.degree=3", sources=sources)
    assert "`task.degree` cannot change when a run resumes" in resumed.stdout + resumed.stderr
