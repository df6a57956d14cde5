"""`coterie logs`: events and output as lines."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from coterie.errors import JobError
from coterie.monitor.log_lines import follow, read_transcript
from coterie.runs.log.process_logs import LogLine, append_line

EVENTS: list[dict[str, Any]] = [
    {"kind": "run", "name": "first"},
    {"kind": "agent", "member": "pi", "state": "lost", "reason": "killed by signal 9"},
    {"kind": "warning", "text": "a full disk"},
]
END = {"kind": "stopped", "reason": "steps reached"}


@pytest.fixture
def run(tmp_path: Path) -> Path:
    write(tmp_path, *EVENTS)
    append_line(tmp_path, "desk", b"all is well\n")
    return tmp_path


def write(run: Path, *events: dict[str, Any]) -> None:
    path = run / "events.jsonl"
    first = path.read_bytes().count(b"\n") if path.exists() else 0
    with path.open("a") as file:
        for seq, event in enumerate(events, start=first):
            file.write(json.dumps({"seq": seq, "time_s": float(seq), **event}) + "\n")


def test_all_lines_or_those_of_one_agent(run: Path) -> None:
    assert read_transcript(run).lines() == [
        "    0.0 s  run         first",
        "    1.0 s  lost        pi: killed by signal 9",
        "    2.0 s  warning     a full disk",
        "desk: all is well",
    ]
    assert read_transcript(run, "pi").lines() == ["    1.0 s  lost        pi: killed by signal 9"]
    assert read_transcript(run, "desk").output_lines == (LogLine("desk", "all is well"),)


def test_an_unknown_agent_is_refused(run: Path) -> None:
    with pytest.raises(JobError, match=r"no agent named 'bob'. Its agents are: desk, pi"):
        read_transcript(run, "bob")
    with pytest.raises(JobError, match="named 'bob'"):
        list(follow(run, "bob"))


def test_a_running_run_is_followed_until_it_ends(run: Path) -> None:
    rest = iter([END])

    def go_on(seconds: float) -> None:
        for event in rest:
            append_line(run, "desk", b"so far\n")
            write(run, event)

    lines = list(follow(run, sleep=go_on))
    assert lines[3:] == [
        "desk: all is well",
        "    3.0 s  stopped     steps reached",
        "desk: so far",
    ]
