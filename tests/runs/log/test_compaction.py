"""A long log is compacted, and its readers get the same results as from all of its events."""

from __future__ import annotations

import json
import os
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.monitor.agent_report import report_learning
from coterie.monitor.dashboard.index import IndexedLog
from coterie.monitor.run_view import RunView, read_run_view
from coterie.runs.log import compaction, compactor, event_log
from coterie.runs.log.audit import audit
from coterie.runs.log.compaction import FORMAT_VERSION, Extent, compact
from coterie.runs.log.event_log import EventLog, StoredEvents, count_events, follow, read

Event = dict[str, Any]
START = {"format_version": FORMAT_VERSION, "num_train": 4000}


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A log that is compacted after 100 steps."""
    monkeypatch.setattr(compaction, "MAX_PROGRESS", 100)
    monkeypatch.setattr(compaction, "RECENT_PROGRESS", 25)
    monkeypatch.setattr(compaction, "MAX_WINDOWS", 20)
    monkeypatch.setattr(compactor, "MIN_BYTES", 1)
    return tmp_path / "events.jsonl"


def train(log: EventLog, steps: Iterable[int]) -> list[Event]:
    written = []
    for step in steps:
        epoch, start = divmod(8 * (step - 1), 4000)
        leases = {"a": [[start, start + 5]], "b": [[start + 5, start + 8]]}
        written += [
            log.write("committed", last_round=step, data_epoch=epoch, leases=leases),
            log.write("work", member="a", num_samples=5, compute_s=0.25, exchange_s=0.125),
            log.write("progress", steps=step, round=step, loss=float(step)),
            *([log.write("checkpoint", step=step, pause_s=0.5)] if step % 5 == 0 else ()),
            *([log.write("epoch", data_epoch=epoch)] if step % 500 == 0 else ()),
        ]
        log.await_compaction()
    return written


def write_run(path: Path, num_steps: int, **start: Any) -> list[Event]:
    with EventLog(path) as log:
        return [log.write("run", **(start or START)), *train(log, range(1, num_steps + 1))]


def test_a_short_log_keeps_every_event(path: Path) -> None:
    assert write_run(path, 100) == read(path)


def test_a_long_log_is_no_larger_than_twice_a_short_one(path: Path) -> None:
    write_run(short := path.with_name("short.jsonl"), 100)
    with EventLog(path) as log:
        log.write("run", **START)
        for step in range(1, 3001):
            train(log, [step])
            assert path.stat().st_size < 2 * short.stat().st_size


def test_a_compacted_log_keeps_totals_means_and_recent_events(path: Path) -> None:
    written = write_run(path, 1200)
    events = [json.loads(line) for line in path.read_text().splitlines()]
    assert events[0] == written[0]
    assert events[-70:] == written[-70:]
    assert [e["seq"] for e in events] == sorted({e["seq"] for e in events})
    assert count_events(path) == len(written) == sum(e.get("merged", 1) for e in events)
    assert sum(e["num_samples"] for e in events if e["kind"] == "work") == 6000
    for event in (e for e in events if e["kind"] == "progress"):
        assert event["loss"] == pytest.approx(event["steps"] - (event.get("merged", 1) - 1) / 2)
    assert audit(events) == audit(written)
    assert audit(events).epochs == (0, 1)
    dashboard = IndexedLog(path.parent)
    dashboard.read_piece()
    assert dashboard.digest.totals["checkpoints"] == 240
    assert dashboard.digest.totals["checkpoint_s"] == 120


def test_the_events_of_an_earlier_release_are_not_changed(path: Path) -> None:
    assert write_run(path, 300, num_train=4000) == read(path)
    before = path.read_bytes()
    with EventLog(path) as log:
        log.write("run", **START, resumed_round=300)
        train(log, range(301, 1001))
    assert path.read_bytes().startswith(before)
    assert any("merged" in event for event in read(path))
    assert audit(read(path)).is_exact


def test_a_follower_gets_each_event_once_across_compactions(path: Path) -> None:
    with EventLog(path) as log:
        written, steps = [log.write("run", **START)], iter(range(1, 1000))

        def write_more(_: float) -> None:
            written.extend(train(log, [next(steps) for _ in range(10)]))

        followed = list(follow(path, lambda: len(written) > 1500, write_more))
    assert followed == written
    assert len(read(path)) < 500


def test_stored_events_end_where_they_did_before_a_compaction(path: Path) -> None:
    written = write_run(path, 100)
    stored = StoredEvents(path)
    with EventLog(path) as log:
        train(log, range(101, 124))
    assert len(list(stored)) < len(written)
    assert list(stored)[-1] == written[-1]


@pytest.mark.parametrize("name", ["fsync", "replace"])
def test_a_failed_compaction_loses_nothing_and_is_tried_again(
    path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError

    with EventLog(path) as log:
        with monkeypatch.context() as patch:
            patch.setattr(os, name, refuse)
            written = [log.write("run", **START), *train(log, range(1, 201))]
        assert read(path) == written
        written += train(log, range(201, 501))
    assert len(read(path)) < len(written) / 2
    assert audit(read(path)) == audit(written)
    assert os.listdir(path.parent) == [path.name]


@pytest.mark.parametrize("name", ["fsync", "replace"])
def test_a_crash_during_a_compaction_loses_nothing(
    path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder := path.parent / "run").mkdir()
    crashed, original = path.parent / "crashed", getattr(os, name)

    def copy_folder(*arguments: object) -> None:
        if not crashed.exists():
            shutil.copytree(folder, crashed)
        original(*arguments)

    monkeypatch.setattr(os, name, copy_folder)
    written = write_run(folder / path.name, 150)
    left = read(crashed / path.name)
    assert left == written[: len(left)]
    assert len(os.listdir(crashed)) == 2
    with EventLog(crashed / path.name) as log:
        train(log, range(1 + max(e.get("last_round", 0) for e in left), 501))
    assert audit(read(crashed / path.name)).epochs == (0,)
    assert audit(read(crashed / path.name)).is_exact
    assert os.listdir(crashed) == [path.name]


def test_events_that_are_written_during_a_compaction_are_kept(path: Path) -> None:
    with EventLog(path) as log:
        log.write("run", **START)
        for step in range(3000):
            log.write("progress", steps=step)
            log.write("said", text=str(step))
        log.await_compaction()
    events = read(path)
    assert [e["text"] for e in events if e["kind"] == "said"] == [*map(str, range(3000))]
    assert len(events) < sum(e.get("merged", 1) for e in events) == 6001


def test_top_parses_only_the_last_lines_that_a_script_has_printed(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole, parsed, parse = RunView(), Counter[str](), event_log._parse
    with EventLog(path) as log:
        for event in [log.write("run"), *(log.write("said", text=str(n)) for n in range(500))]:
            whole = whole.after(event)

    def counting(line: bytes, path: Path) -> Event:
        parsed[(event := parse(line, path))["kind"]] += 1
        return event

    monkeypatch.setattr(event_log, "_parse", counting)
    assert read_run_view(path) == whole
    assert parsed == {"run": 1, "said": 6}


@st.composite
def faulty_runs(draw: st.DrawFn) -> list[Event]:
    """Runs with uneven rounds, lost and repeated samples, and resumes from any round."""
    events: list[Event] = [{"kind": "run", "num_train": 60}]
    number = position = epoch = 0
    for action in draw(st.lists(st.sampled_from("sssssssssfrue"), max_size=60)):
        if action == "r":
            number = draw(st.integers(0, number))
            events.append({"kind": draw(st.sampled_from(["run", "takeover"]))})
            events[-1]["resumed_round"] = number
        elif action == "e":
            events.append({"kind": "epoch", "data_epoch": epoch})
            events.append({"kind": "scores", "metrics": {"return": 1.0}})
            epoch, position = draw(st.integers(0, 2)), 0
        else:
            position = draw(st.integers(0, 50)) if action == "f" else position
            num_rounds, size = (draw(st.integers(0, 3)) for _ in "ab") if action == "u" else (1, 2)
            start, position, number = position, position + 2 * size, number + num_rounds
            leases = {"a": [[start + size, position]], "b": [[start, start + size]]}
            events.append({"kind": "committed", "last_round": number, "data_epoch": epoch})
            events[-1]["leases"] = leases
    return events


def compacted(events: list[Event], stop: int) -> list[Event]:
    lines = (json.dumps(event).encode() + b"\n" for event in events)
    return [*map(json.loads, compact(lines, Extent(0, stop, stop)))]


def endings(last_round: int) -> Iterator[list[Event]]:
    epochs = [{"kind": "epoch", "data_epoch": n} for n in range(3)]
    yield []
    for number in range(last_round + 1):
        resumed = [{"kind": "run", "resumed_round": number}]
        yield resumed
        yield [*resumed, *epochs, {"kind": "scores", "metrics": {"return": 2.0}}]


@given(faulty_runs(), st.lists(st.sampled_from([1, 3, 10, 40]), min_size=1, max_size=3))
def test_compaction_never_changes_the_audit(run: list[Event], windows: list[int]) -> None:
    whole = short = [{"seq": n, "time_s": 0.0, **event} for n, event in enumerate(run)]
    with pytest.MonkeyPatch.context() as patch:
        for num_windows in sorted(windows, reverse=True):
            patch.setattr(compaction, "MAX_WINDOWS", num_windows)
            short = compacted(short, len(whole))
    for ending in endings(max(event.get("last_round", 0) for event in run)):
        assert audit(short + ending) == audit(whole + ending)
        assert report_learning(short + ending) == report_learning(whole + ending)
