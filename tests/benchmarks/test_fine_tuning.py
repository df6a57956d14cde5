"""What the fine-tuning benchmark makes of its measurements."""

from __future__ import annotations

from pathlib import Path

from benchmarks.training.fine_tuning import Cell, Results, table

CELL, UNLIMITED = Cell("lora", 0, 20.0, 1.0), Cell("lora", 0, None, 1.0)
OURS = {"seconds": 40.0, "before_s": 10.0, "num_bytes": 7e7, "plans": [[0.0, "x", {"a": 12}]]}


def test_peers_are_estimated_and_what_was_not_run_is_said(tmp_path: Path) -> None:
    results = Results(tmp_path / "results.json")
    results.ensure("alone", UNLIMITED, lambda cell: {"steps": 30.0, "seconds": 60.0})
    results.ensure("ours", CELL, lambda cell: OURS)
    results.ensure("ddp step", CELL, lambda cell: {"step_s": 100.0})
    assert (
        "| 60 s (1.50×, 1.20×) | ≈ 3,000 s (75.00×, 60.00×) | not run |"
        in [*table(results, [CELL])][-1]
    )
    results.ensure("diloco steps", UNLIMITED, lambda cell: {"steps": 32.0})
    results.ensure("diloco round", CELL, lambda cell: {"step_s": 5.0, "sync_s": 120.0})
    assert "| ≈ 400 s (10.00×, 8.00×) |" in [*table(results, [CELL])][-1]


def test_a_kept_measurement_is_not_made_again(tmp_path: Path) -> None:
    Results(tmp_path / "results.json").ensure("ours", CELL, lambda cell: OURS)
    again = Results(tmp_path / "results.json").ensure("ours", CELL, lambda cell: {"seconds": 1.0})
    assert again["seconds"] == 40.0
