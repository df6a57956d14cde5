"""Runs are listed with their scores, and deleting one keeps the files of others."""

from __future__ import annotations

from pathlib import Path

from safetensors.numpy import save_file

from coterie.config.best_metric import best_metric_of
from coterie.runs.checkpoints.best_weights import BestScore, best_file
from coterie.runs.checkpoints.checkpoint import save
from coterie.runs.folder.overview import delete_run, overview_of
from coterie.runs.log.event_log import EventLog


def test_each_separate_task_has_its_own_best_score(tmp_path: Path) -> None:
    EventLog(tmp_path / "events.jsonl").close()
    for task, value in (("greek", 0.9), ("old-latin", 0.5)):
        score = BestScore.of({"accuracy": value}, best_metric_of(None, ["accuracy"]), 1, 1)
        save_file({}, tmp_path / best_file(task), score.to_metadata())
    overview = overview_of(tmp_path)
    assert overview.scores == {"greek/accuracy": 0.9, "old-latin/accuracy": 0.5}
    assert overview.are_best


def test_a_run_is_deleted_without_the_files_of_others(tmp_path: Path) -> None:
    run, data = tmp_path / "run", tmp_path / "data"
    (data / "step-1").mkdir(parents=True)
    with EventLog(run / "events.jsonl") as log:
        log.write("run", name="run")
        log.write("stopped", ok=False, reason="interrupted")
    assert overview_of(run).state == "interrupted"
    save(run, 20, {"model.safetensors": b"weights"}, {})
    (run / "agent-0.log").symlink_to(data)
    (run / "checkpoints" / "step-30").symlink_to(data / "step-1")
    (run / "checkpoints" / "plots").mkdir()
    assert [path.name for path in delete_run(run)] == ["agent-0.log", "checkpoints"]
    assert [path.name for path in (run / "checkpoints").iterdir()] == ["plots"]
    assert (data / "step-1").exists()
