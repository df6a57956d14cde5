"""The event log of a server."""

from __future__ import annotations

import queue
import signal

import pytest

from coterie.runs.folder.requests import send_request
from coterie.runs.log import events
from coterie.runs.log.event_log import read
from coterie.serving import serving_log
from coterie.serving.figures import FiguresReport, ServingFigures
from coterie.serving.serving_log import ServingLog, ServingReport


def test_a_log_is_continued_unless_its_server_still_answers(tmp_path):
    with ServingLog.open(tmp_path, "digits") as first:
        first.write(events.Run(name="digits"))
        with ServingLog.open(tmp_path, "digits") as second:
            second.write(events.Run(name="digits"))
    with ServingLog.open(tmp_path, "digits"):
        pass
    kinds = {
        folder.name: [event["kind"] for event in read(folder / "events.jsonl")]
        for folder in tmp_path.iterdir()
    }
    assert kinds == {
        "serve-digits": ["run", "stopped", "stopped"],
        "serve-digits-2": ["run", "stopped"],
    }


def test_where_nothing_can_be_written_the_server_goes_on(tmp_path, caplog):
    (tmp_path / "runs").write_text("a file")
    with ServingLog.open(tmp_path / "runs", "digits") as log:
        log.write(events.Run(name="digits"))
    assert "The server runs without an event log" in caplog.text


def test_figures_are_written_while_requests_come(tmp_path, monkeypatch):
    monkeypatch.setattr(serving_log, "REPORT_S", 0.01)
    figures, path = ServingFigures(), tmp_path / "serve-digits" / "events.jsonl"
    with ServingLog.open(tmp_path, "digits") as log, log.reporting(figures):
        figures.add_response(0.02)
        while "serving" not in path.read_text():
            pass
    (event,) = [event for event in read(path) if event.get("answered")]
    assert (event["answered"], event["median_s"]) == (1, 0.02)


def test_the_speed_of_replicas_is_that_since_the_last_event():
    figures, answered = ServingFigures(), {"a": 10, "b": 0}

    def replicas():
        return {name: {"answered": n, "open": 2, "answer_s": 0.1} for name, n in answered.items()}

    report = ServingReport(FiguresReport(figures), replicas)
    assert report.fields(2.0) is None
    figures.add_response(0.02)
    assert report.fields(2.0)["replicas"]["a"]["per_s"] == 5
    answered |= {"a": 16}
    figures.add_response(0.02)
    fields = report.fields(2.0)
    assert {name: each["per_s"] for name, each in fields["replicas"].items()} == {"a": 3, "b": 0}
    assert fields["waiting"] == pytest.approx(4)


def test_a_request_to_stop_ends_the_server_as_sigterm_does(tmp_path, monkeypatch):
    signals = queue.SimpleQueue()
    monkeypatch.setattr(serving_log, "REPORT_S", 0.01)
    with ServingLog.open(tmp_path, "digits") as log:
        monkeypatch.setattr(serving_log, "send_signal", lambda pid, number: signals.put(number))
        send_request(log.folder, "stop")
        assert signals.get(timeout=60) == signal.SIGTERM


def test_one_event_says_that_requests_have_stopped():
    figures = ServingFigures(version="40")
    report = ServingReport(FiguresReport(figures), dict)
    figures.add_response(0.02)
    busy, idle, later = (report.fields(2.0) for _ in range(3))
    assert (busy["per_s"], busy["version"], idle["per_s"], later) == (0.5, "40", 0, None)
    merged = serving_log.merge_reports({"a": [busy, idle], "b": [busy]})
    assert (merged["answered"], merged["per_s"], merged["p99_s"]) == (2, 0.5, 0.02)
