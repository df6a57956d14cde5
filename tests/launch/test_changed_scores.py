"""A resumed fine-tuning keeps its best weights only while their score means the same."""

from contextlib import suppress
from pathlib import Path

import pytest

from coterie.config.job import parse_job
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.base_model import with_pinned_teacher
from coterie.launch.start.changed_scores import comparable_scores
from coterie.runs.checkpoints.best_weights import BEST_FILE, comparable_since_s
from coterie.runs.folder.run_folder import RunRefused

FILES = {"r.py": "import helper", "helper.py": "", "train.jsonl": "", "held.jsonl": "", "a.py": ""}
TASK = {"kind": "language_model", "model": "m", "train": "train.jsonl", "validation": "held.jsonl"}


@pytest.fixture(autouse=True)
def first_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).write_text(text)
    start()
    Path(BEST_FILE).write_text("first")


def start(error=None, **grpo):
    task = {**TASK, "grpo": {"rewards": ["r.py:score"], **grpo}}
    job = parse_job(
        {"name": "x", "task": task, "optimizer": "m:o", "batch": 1, "until": {"steps": 1}}
    )
    with suppress(RunRefused), comparable_scores(job, Path(), None):
        if error:
            raise error


@pytest.mark.parametrize(
    ("file", "settings", "changed"),
    [
        ("r.py", {}, "The reward"),
        ("helper.py", {}, "The reward"),
        ("held.jsonl", {}, "The validation data"),
        ("a.py", {"max_new_tokens": 9}, "The objective"),
        ("train.jsonl", {"group_size": 3}, ""),
    ],
)
def test_a_change_sets_the_best_weights_aside(file, settings, changed, capsys):
    Path(file).write_text("x = 1")
    start(**settings)
    assert (f"{changed} has changed" in capsys.readouterr().err) == bool(changed)
    assert Path("best-earlier.safetensors" if changed else BEST_FILE).read_text() == "first"
    assert Path(BEST_FILE).exists() == (comparable_since_s(Path()) == 0) == (not changed)
    Path(BEST_FILE).write_text("second")
    start(**settings)
    assert Path(BEST_FILE).read_text() == "second"


def test_a_refused_resume_changes_nothing(capsys):
    start(RunRefused("no"), rewards=["exact"])
    capsys.readouterr()
    start()
    assert (Path(BEST_FILE).read_text(), capsys.readouterr().err) == ("first", "")


def test_a_resumed_run_keeps_its_teacher_on_the_hub_and_notices_a_changed_folder():
    def spec(**distillation):
        return LanguageModelSpec(**TASK, distillation=distillation)

    before = spec(teacher="owner/large", teacher_revision="a" * 40)
    assert with_pinned_teacher(spec(teacher="owner/large"), ".", before) == before
    Path("large").mkdir()
    Path("large/model.safetensors").write_text("old")
    before = with_pinned_teacher(spec(teacher="large"), ".", None)
    assert with_pinned_teacher(before, ".", before) == before
    Path("large/model.safetensors").write_text("new")
    assert with_pinned_teacher(before, ".", before) != before
