"""Run folders that were cut short, as by a full disk or a copy that broke off, can be looked at.

What is left is shown or refused with a named error, and checkpoints are whole or not loaded.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coterie.config.job import load_job
from coterie.errors import CheckpointError, CoterieError
from coterie.monitor import knowledge_report, log_lines, run_view
from coterie.planner import explain
from coterie.rounds.coordinator.coordinator import Coordinator
from coterie.runs.checkpoints import checkpoint
from coterie.runs.log import event_log
from coterie.runs.log.audit import audit

STORED = Path(__file__).parents[1] / "compat" / "version_1"
RUNS = [STORED / "digits/runs/digits", STORED / "drill/runs/drill", STORED / "scripts/runs/scripts"]


def explain_run(run: Path) -> None:
    events = event_log.read(run / "events.jsonl")
    explain.describe_decisions(explain.explain(events))
    knowledge_report.describe_knowledge(events)


def restart_coordinator(run: Path) -> None:
    """As after a coordinator that was killed."""
    job = load_job(run / "job.yaml")
    if job.task is not None and job.task.kind != "separate":
        Coordinator(job, 2, past_events=event_log.read(run / "events.jsonl"))


READERS: dict[str, Callable[[Path], object]] = {
    "explain": explain_run,
    "audit": lambda run: audit(event_log.read(run / "events.jsonl")),
    "top": lambda run: run_view.render_run(run_view.read_run_view(run / "events.jsonl"), 100),
    "logs": lambda run: log_lines.read_transcript(run).lines(),
    "job": lambda run: load_job(run / "job.yaml"),
    "resume": checkpoint.load_resumable,
    "restart": restart_coordinator,
}


@pytest.mark.slow
@settings(
    max_examples=settings.default.max_examples // 5,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(data=st.data())
@pytest.mark.parametrize("stored", RUNS, ids=lambda run: run.name)
def test_a_run_that_was_cut_short_is_shown_or_refused(
    stored: Path, data: st.DataObject, tmp_path: Path
) -> None:
    run = tmp_path / "run"
    shutil.rmtree(run, ignore_errors=True)
    shutil.copytree(stored, run)
    files = sorted(path for path in run.rglob("*") if path.is_file())
    for path in data.draw(st.lists(st.sampled_from(files), min_size=1, max_size=3, unique=True)):
        size = path.stat().st_size
        path.write_bytes(path.read_bytes()[: data.draw(st.integers(0, size))])
    for read in READERS.values():
        with suppress(CoterieError):
            read(run)


@settings(max_examples=30, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_a_checkpoint_that_was_cut_short_is_never_loaded(
    data: st.DataObject, tmp_path: Path
) -> None:
    run = tmp_path / "run"
    if not run.exists():
        shutil.copytree(RUNS[0], run)
    path = data.draw(st.sampled_from(sorted((run / "checkpoints").rglob("*.*"))))
    whole = path.read_bytes()
    path.write_bytes(whole[: data.draw(st.integers(0, len(whole) - 1))])
    with pytest.raises(CheckpointError, match="damaged"):
        checkpoint.load(run)
    path.write_bytes(whole)
