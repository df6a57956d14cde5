"""The end of a queued job's run."""

from coterie.pool.queued_run import _record_interruption
from coterie.runs.folder.overview import overview_of
from coterie.runs.log import events
from coterie.runs.log.event_log import read
from coterie.runs.recorder import RunRecorder


def test_a_run_that_was_stopped_between_two_coordinators_ends_its_log_once(tmp_path):
    with RunRecorder(tmp_path) as run:
        run.start(events.Run())
    assert overview_of(tmp_path).state == "cut short"
    for _ in range(2):
        _record_interruption(tmp_path)
    assert overview_of(tmp_path).state == "interrupted"
    assert [each["kind"] for each in read(tmp_path / "events.jsonl")] == ["run", "stopped"]
