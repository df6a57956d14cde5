"""Tests how the fine-tuning benchmark stores and extrapolates its measurements."""

from argparse import Namespace
from pathlib import Path

from benchmarks.training.fine_tuning import Cell, Measurements, compared

CELL, UNLIMITED = Cell("lora", 0, 20.0, 1.0), Cell("lora", 0, None, 1.0)


def test_times_of_peers_are_extrapolated_from_stored_measurements(tmp_path: Path) -> None:
    args = Namespace(results=tmp_path / "results.json", show=None)
    first = Measurements(args, {})
    first.ensure("alone", UNLIMITED, lambda cell: {"steps": 30.0, "seconds": 60.0})
    first.ensure("ddp step", CELL, lambda cell: {"step_s": 100.0})
    again = Measurements(args, {})
    again.ensure("ddp step", CELL, lambda cell: {"step_s": 1.0})
    assert compared(again, CELL)["DDP, extrapolated"] == 3000.0
    assert "DiLoCo, extrapolated" not in compared(again, CELL)
    again.ensure("diloco steps", UNLIMITED, lambda cell: {"steps": 32.0})
    again.ensure("diloco round", CELL, lambda cell: {"step_s": 5.0, "sync_s": 120.0})
    assert compared(again, CELL)["DiLoCo, extrapolated"] == 400.0
