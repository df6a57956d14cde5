import re
from pathlib import Path

import pytest

import coterie
from coterie.runs.folder.overview import overview_of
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
