"""Each run has its own folder, and a refused job leaves none."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coterie.config.job import Job, load_job, parse_job
from coterie.errors import CheckpointError, CoterieError, JobError, StrategyError
from coterie.launch.start.choose_trainer import RunResult, launch
from coterie.runs.log.event_log import read

MODULE = """
import torch
from torch.utils.data import TensorDataset

INPUTS = torch.randn(20, 3, generator=torch.Generator().manual_seed(1))
def net(): return torch.nn.Linear(3, 2)
def wide(): return torch.nn.Linear(3, 5)
def pairs(num=20): return TensorDataset(INPUTS[:num], (INPUTS[:num].sum(1) > 0).long())
def broken(): return TensorDataset(INPUTS / 0 * 0, (INPUTS.sum(1) > 0).long())
"""


@pytest.fixture
def given(tmp_path: Path) -> dict[str, Any]:
    module = f"task_of_{tmp_path.name}"  # a name imported once is not looked for again
    (tmp_path / f"{module}.py").write_text(MODULE)
    spec = {"model": f"{module}:net", "train": f"{module}:pairs", "test": f"{module}:pairs"}
    return {
        "name": "small",
        "task": spec,
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.1}},
        "batch": 8,
        "until": {"epochs": 2.0},
        "agents": 1,
        "root": str(tmp_path),
    }


def start(given: dict[str, Any], runs: Path, resume: Path | None = None) -> RunResult:
    return launch(parse_job(given), runs, resume, lambda event: None)


def test_a_run_writes_its_job_and_its_events(given: dict[str, Any], tmp_path: Path) -> None:
    shown: list[dict[str, Any]] = []
    result = launch(parse_job(given), tmp_path / "runs", None, shown.append)
    assert (result.folder, result.exit_code) == (tmp_path / "runs" / "small", 0)
    assert result.summary["steps"] == 6
    assert shown == read(result.folder / "events.jsonl")
    job: Job = load_job(result.folder / "job.yaml")
    assert job.agents.local == 1
    assert job.task == parse_job(given).task


def test_runs_of_one_name_are_numbered_and_never_overwritten(
    given: dict[str, Any], tmp_path: Path
) -> None:
    runs = tmp_path / "runs"
    assert [start(given, runs).folder.name for _ in range(3)] == ["small", "small-2", "small-3"]
    (runs / "small-7").mkdir()
    (runs / "smaller-9").mkdir()
    assert start(given, runs).folder.name == "small-8"


@pytest.mark.slow
@pytest.mark.parametrize("pointed", ["small", "small/checkpoints/step-6"])
def test_a_resumed_run_uses_the_same_folder(
    given: dict[str, Any], tmp_path: Path, pointed: str
) -> None:
    runs = tmp_path / "runs"
    first = start(given, runs)
    then = start({**given, "until": {"epochs": 5.0}}, runs, runs / pointed)
    assert then.folder == first.folder
    assert then.summary["steps"] == 15
    assert load_job(then.folder / "job.yaml").until == {"epochs": 5.0}
    assert [path.name for path in runs.iterdir()] == ["small"]


@pytest.mark.parametrize(
    ("change", "kind", "message"),
    [
        ({"strategy": "all-reduc"}, StrategyError, "Unknown strategy"),
        ({"task": {"model": "nowhere:net"}}, JobError, "The module nowhere is neither"),
        ({"task": {"model": "torch.nn:Liner"}}, JobError, "Did you mean Linear"),
        ({"optimizer": "torch.optim:SDG"}, JobError, "Did you mean SGD"),
    ],
)
def test_a_refused_job_leaves_no_folder(
    given: dict[str, Any], tmp_path: Path, change: dict[str, Any], kind: type, message: str
) -> None:
    task = {**given["task"], **change.get("task", {})}
    with pytest.raises(CoterieError, match=message):
        start({**given, **change, "task": task}, tmp_path / "runs")
    assert not (tmp_path / "runs" / "small").exists()


def test_a_damaged_checkpoint_is_refused_and_the_run_is_left_as_it_was(
    given: dict[str, Any], tmp_path: Path
) -> None:
    folder = start(given, tmp_path / "runs").folder
    model = folder / "checkpoints" / "step-6" / "model.safetensors"
    data = bytearray(model.read_bytes())
    data[-1] ^= 1
    model.write_bytes(data)
    before = (folder / "events.jsonl").read_bytes(), (folder / "job.yaml").read_text()
    with pytest.raises(CheckpointError, match=r"model\.safetensors is damaged"):
        start({**given, "until": {"epochs": 9.0}}, tmp_path / "runs", folder)
    assert ((folder / "events.jsonl").read_bytes(), (folder / "job.yaml").read_text()) == before


def test_a_checkpoint_of_another_model_is_refused_and_the_job_file_stays(
    given: dict[str, Any], tmp_path: Path
) -> None:
    folder = start(given, tmp_path / "runs").folder
    before = (folder / "job.yaml").read_text()
    other = {
        **given,
        "task": {**given["task"], "model": given["task"]["model"].replace("net", "wide")},
    }
    with pytest.raises(CoterieError, match="a checkpoint of another model: parameter"):
        start(other, tmp_path / "runs", folder)
    assert (folder / "job.yaml").read_text() == before


def test_a_failed_run_has_a_reason_and_keeps_its_folder(
    given: dict[str, Any], tmp_path: Path
) -> None:
    given["task"]["train"] = given["task"]["train"].replace("pairs", "broken")
    result = start(given, tmp_path / "runs")
    assert result.exit_code == 1
    assert "The loss is nan at step 1" in result.summary["error"]
    assert read(result.folder / "events.jsonl")[-1]["ok"] is False


def test_a_folder_that_cannot_be_made_is_an_error(given: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "runs").write_text("a file")
    with pytest.raises(CoterieError, match="Cannot write the run to"):
        start(given, tmp_path / "runs")


@pytest.mark.parametrize("best", [None, {"metric": "zeros", "mode": "min"}])
def test_the_best_weights_are_kept_and_survive_a_resume(
    given: dict[str, Any], tmp_path: Path, best: dict[str, str] | None
) -> None:
    module = given["task"]["model"].partition(":")[0]
    with (tmp_path / f"{module}.py").open("a") as file:
        file.write("SCORES = [0.3, 0.946, 0.5, 0.944]\n")
        file.write("def accuracy(p, t): return SCORES.pop(0)\n")
        file.write("def zeros(p, t): return len(SCORES)\n")
    metrics = {"accuracy": f"{module}:accuracy", "zeros": f"{module}:zeros"}
    job = {**given, "task": {**given["task"], "metrics": metrics}, "best": best}
    first = start({**job, "until": {"epochs": 3.0}}, tmp_path / "runs")
    events = read(first.folder / "events.jsonl")
    assert [e["round"] for e in events if e["kind"] == "scores"] == [3, 6, 9]
    then = start({**job, "until": {"epochs": 4.0}}, tmp_path / "runs", first.folder)
    (kept,) = then.summary["best"]
    assert (kept["metric"], kept["value"]) == (
        ("accuracy", 0.946) if best is None else ("zeros", 0)
    )
    code = "\n".join(then.summary["load_code"])
    loaded: dict[str, Any] = {}
    exec(code, loaded)
    assert loaded["model"].weight.shape == (2, 3)
