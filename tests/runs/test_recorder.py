import re
from pathlib import Path

import pytest

import coterie
from coterie.cluster.transport.control.messages import LeaveRequest
from coterie.monitor.summary_table import summary_rows
from coterie.runs.folder.overview import overview_of
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.log.event_log import read
from coterie.runs.recorder import RunRecorder

SOURCE = Path(coterie.__file__).parent


def modules_with(pattern):
    found = (path for path in SOURCE.rglob("*.py") if re.search(pattern, path.read_text()))
    return {path.relative_to(SOURCE).as_posix() for path in found}


def test_only_the_recorder_opens_the_log_and_ends_a_run():
    assert modules_with(r"EventLog\(") == {"runs/log/event_log.py", "runs/recorder.py"}
    assert modules_with(r"events\.Stopped\(") == {"runs/recorder.py"}


def test_an_event_has_exactly_the_fields_of_its_record():
    assert events.RunWarning(text="slow").fields() == {"text": "slow"}
    with pytest.raises(TypeError, match="txt"):
        events.RunWarning(txt="slow")


def test_an_exception_ends_the_run_even_if_the_screen_raises_it(tmp_path):
    def show(event):
        raise BrokenPipeError("no screen")

    with pytest.raises(BrokenPipeError), RunRecorder(tmp_path, show=show) as run:
        run.start(events.Run())
    assert read(tmp_path / "events.jsonl")[-1]["reason"] == "BrokenPipeError: no screen"
    assert overview_of(tmp_path).state == "failed"


def rows_after(folder, logged, **results):
    """Start or resume a run, and interrupt it. Without results, it is killed instead."""
    with RunRecorder(folder) as run:
        run.start(events.Run())
        for event in logged:
            run.log(event)
        if results:
            summary = events.Summary(metrics={"accuracy": 0.5}, seconds=1.0, **results)
            return dict(summary_rows(run.finish(INTERRUPTED, summary).summary))
    return None


def test_the_score_of_an_earlier_step_names_that_step(tmp_path):
    scores = [events.Scores(member="a", metrics={"accuracy": 0.5}, steps=1200)]
    assert "0.5 (last evaluation)" in rows_after(tmp_path, scores, steps=1200)["result"]
    assert "0.5 at step 1,200 (last" in rows_after(tmp_path, scores, steps=1300)["result"]
    best = [{"metrics": {"accuracy": 0.6}}]
    assert rows_after(tmp_path, [], steps=1400, best=best)["last"] == "accuracy 0.5 at step 1,200"


def test_the_summary_of_a_resumed_run_counts_each_earlier_failure_once(tmp_path):
    lost, back = (events.Agent(member="a", state=state) for state in ("lost", "rejoined"))
    rows_after(tmp_path, [lost, back], kills_survived=1, rejoined=1, pause_s=2.0)
    rows_after(tmp_path, [lost, events.Agent(member="b", state="lost", reason=LeaveRequest.REASON)])
    expected = "3 agent failures, 1 rejoined, longest pause 2.0 s"
    assert rows_after(tmp_path, [lost], kills_survived=1, pause_s=1.0)["failures"] == expected
    assert rows_after(tmp_path, [], steps=1)["failures"] == expected
