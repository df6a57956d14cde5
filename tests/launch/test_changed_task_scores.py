"""Runs of every kind keep their best weights only while their score means the same."""

import copy
import json
from functools import partial
from pathlib import Path

import pytest
import torch

import coterie
from coterie.config.job import parse_job
from coterie.config.overrides import with_overrides
from coterie.launch.start.changed_scores import comparable_scores
from coterie.runs.checkpoints.best_weights import BEST_FILE, SCORING_FILE, read_score
from tests.support.commands import coterie as command
from tests.support.delivered_worlds import Track

POLICY = {"kind": "reinforcement", "environment": {"call": "world:make"}}
SAMPLED = {"model": "net:make", "train": "rows:train", "test": "held:test"}
COLUMNS = [{"name": "x", "type": "number", "bins": [0, 1]}]
TABLE = {"kind": "table", "train": "a.csv", "label": "y", "columns": COLUMNS}
IMAGES = {"kind": "images", "train": "photos", "classes": ["a", "b"]}
MULTI = {"kind": "multi", "trunk": "net:trunk", "tasks": {"a": SAMPLED}}
SEPARATE = {"kind": "separate", "tasks": {"a": POLICY, "b": {**POLICY, "environment": "Taxi-v4"}}}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("task", "change", "moved"),
    [
        (POLICY, "task.environment=Taxi-v4", "best"),
        (POLICY, "task.environment.with.level=2", "best"),
        (POLICY, "world.py", "best"),
        (POLICY, "rules.py", "best"),
        (POLICY, "task.algorithm=self-play", "best"),
        (POLICY, "task.algorithm={call: ppo, with: {gamma: 0.9}}", None),
        (SAMPLED, "held.py", "best"),
        (SAMPLED, "seed=5", "best"),
        (SAMPLED, "task.loss=torch.nn:MSELoss", "best"),
        (SAMPLED, "task.metrics.f1=net:f1", None),
        (SAMPLED, "rows.py", None),
        ({**SAMPLED, "kind": "prototypes"}, "rows.py", "best"),
        ({**SAMPLED, "kind": "contrastive"}, "task.temperature=0.1", "best"),
        (TABLE, "a.csv", "best"),
        (TABLE, "task.holdout=0.5", "best"),
        (TABLE, "task.train=copy.csv", None),
        ({**TABLE, "test": "copy.csv"}, "a.csv", None),
        (IMAGES, "photos/a/2.png", "best"),
        (IMAGES, "task.flip=true", None),
        (MULTI, "task.tasks.a.test=held:other", "best"),
        (SEPARATE, "world.py", "best-a"),
        (SEPARATE, "task.tasks.b.priority=2", None),
    ],
)
def test_what_changes_a_score(task, change, moved):
    Path("photos/a").mkdir(parents=True)
    for name in ("world.py", "rules.py", "rows.py", "held.py", "a.csv", "copy.csv"):
        Path(name).write_text("import rules")
    Path("photos/a/1.png").write_text("1")
    job = {"name": "x", "task": task, "optimizer": "m:o", "batch": 8, "until": {"steps": 1}}
    with comparable_scores(parse_job(job), Path(), None):
        for name in ("best", "best-a", "best-b"):
            Path(f"{name}.safetensors").touch()
    if "=" in change:
        job = with_overrides(copy.deepcopy(job), [change])
    else:
        Path(change).write_text("x = 1")
    with comparable_scores(parse_job(job), Path(), None):
        found = [path.stem for path in Path().glob("*-earlier*")]
    assert found == ([f"{moved}-earlier"] if moved else [])


SMALL = {"width": 4, "num_environments": 1, "steps_per_epoch": 16, "test_episodes": 1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("epochs", "is_older", "agents"),
    [
        (2, False, 1),
        (2, True, 1),
        (1, False, 1),
        pytest.param(2, False, 2, marks=pytest.mark.processes),
    ],
)
def test_a_resumed_policy_reports_its_return_in_the_new_environment(epochs, is_older, agents):
    def train(bonus, epochs, options=""):
        environment = {"call": "tests.support.delivered_worlds:Track", "with": {"bonus": bonus}}
        task = {**POLICY, "environment": environment, "algorithm": {"call": "ppo", "with": SMALL}}
        job = {"name": "x", "task": task, "batch": 16, "until": {"epochs": epochs}}
        Path("job.yaml").write_text(json.dumps({**job, "root": str(Path(__file__).parents[2])}))
        return json.loads(command(f"train job.yaml --json {options}").stdout)

    train(10, 1)
    if is_older:
        Path("runs/x", SCORING_FILE).unlink()
    summary = train(0, epochs, f"--resume --agents {agents}")
    found = json.loads(command("evaluate x --episodes 1 --json").stdout)["return"]
    assert summary["best"][0]["value"] == pytest.approx(found)
    assert read_score(Path("runs/x/best-earlier.safetensors")).value > 600


@pytest.mark.slow
@pytest.mark.parametrize("bonus", [0, 10])
def test_objects_of_a_notebook_are_compared_by_the_score_that_they_give(bonus):
    def train(bonus, epochs, **options):
        task = coterie.PPO(lambda: Track(bonus=bonus), **SMALL)
        return coterie.train(task, partial(torch.optim.Adam), 16, {"epochs": epochs}, **options)

    folder = train(bonus, 2, resume=train(10, 1).folder).folder
    assert (read_score(folder / BEST_FILE).value > 600) == bool(bonus)
    assert (folder / "best-earlier.safetensors").exists() != bool(bonus)


def test_an_edit_that_leaves_the_score_alone_keeps_the_best_weights():
    code = "from tests.support.federations import net, samples\n"
    Path("edited.py").write_text(code)
    task = {"model": "edited:net", "train": "edited:samples", "test": "edited:samples"}
    job = {"name": "x", "task": task, "optimizer": "torch.optim:SGD", "batch": 8}
    Path("job.yaml").write_text(json.dumps(job))
    command("train job.yaml --epochs 1")
    Path("edited.py").write_text(f"{code}# a comment")
    command("train job.yaml --epochs 2 --resume")
    assert [path.name for path in Path("runs/x").glob("best*")] == [BEST_FILE]
    assert read_score(Path("runs/x", BEST_FILE)).num_steps == 4
