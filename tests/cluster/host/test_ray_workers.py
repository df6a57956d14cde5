"""Reports of the placer become exits and events; a placer that ends is restarted."""

from __future__ import annotations

import io
import json
import os
from pathlib import Path
from typing import Any

import pytest

from coterie.cluster.host.ray_workers import PLACER_LOG_NAME, RESTART_DELAY_S, RayWorkers


def pipe_with(data: bytes) -> io.FileIO:
    read_end, write_end = os.pipe()
    os.write(write_end, data)
    os.close(write_end)
    return io.FileIO(read_end)


class Placer:
    """A placer that has written some reports."""

    def __init__(self, *reports: dict[str, Any], code: int | None = None) -> None:
        self.stdout = pipe_with(b"".join(json.dumps(line).encode() + b"\n" for line in reports))
        self.stdin = io.BytesIO()
        self.code = code

    def poll(self) -> int | None:
        return self.code


@pytest.fixture
def events() -> list[tuple[str, dict[str, Any]]]:
    return []


@pytest.fixture
def agents(tmp_path: Path, events: list[tuple[str, dict[str, Any]]]) -> RayWorkers:
    (tmp_path / f"{PLACER_LOG_NAME}.log").write_text("a trace\nthe head is gone\n")
    return RayWorkers(tmp_path, lambda event: events.append((event.kind, event.fields())))


def read_reports(
    agents: RayWorkers, *reports: dict[str, Any], code: int | None = None
) -> list[Any]:
    agents.placer = Placer(*reports, code=code)  # type: ignore[assignment]
    return list(agents.reap(now_s=10.0, restart_after_s=1.0))


def test_an_ended_agent_is_an_exit(agents: RayWorkers) -> None:
    ended = {"kind": "ended", "member": "pi", "reason": "killed by signal 9", "num_starts": 2}
    (death,) = read_reports(agents, ended)
    assert (death.name, death.reason, death.num_starts) == ("pi", "killed by signal 9", 2)


def test_an_agent_is_unreachable_until_it_is_placed_again(
    agents: RayWorkers,
    events: list[Any],
) -> None:
    assert (
        read_reports(agents, {"kind": "unreachable", "member": "pi", "reason": "its node died"})
        == []
    )
    assert agents.unreachable == {"pi": ("its node died", 10.0)}
    read_reports(agents, {"kind": "placed", "member": "pi", "node": "f0", "pid": 7})
    assert agents.unreachable == {}
    texts = [fields["text"] for _, fields in events]
    assert texts == ["pi cannot be reached: its node died", "pi on node f0"]


def test_the_end_of_a_run_awaits_the_last_reports(agents: RayWorkers) -> None:
    agents.cluster = "192.0.2.7:6379"
    agents.placer = Placer({"kind": "fatal", "text": "LR"}, {"kind": "checked", "silent": ["pi"]})
    agents.check_results(bool)
    assert agents.fatal_error == "LR"


@pytest.mark.parametrize("has_finished", [False, True])
def test_an_unchecked_agent_fails_the_run_unless_it_was_lost(
    agents: RayWorkers, has_finished: bool
) -> None:
    agents.cluster = "192.0.2.7:6379"
    agents.placer = Placer({"kind": "checked", "silent": ["pi"]})
    agents.check_results(lambda name: has_finished)
    assert ("no last report about pi" in agents.fatal_error) == has_finished


def test_partial_lines_are_joined(agents: RayWorkers, events: list[Any]) -> None:
    whole = json.dumps({"kind": "warning", "text": "no room"}).encode() + b"\n"
    for part in (whole[:9], whole[9:]):
        agents.placer = Placer()  # type: ignore[assignment]
        agents.placer.stdout = pipe_with(part)
        assert list(agents.reap(0.0, 1.0)) == []
    assert events == [("warning", {"text": "no room"})]


def test_a_placer_that_ends_is_restarted_after_a_delay(
    agents: RayWorkers, events: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[str] = []
    monkeypatch.setattr(agents, "_start_placer", lambda: started.append("placer"))
    read_reports(agents, code=1)
    ((_, fields),) = events
    assert fields["text"].endswith("the head is gone. The agents continue.")
    list(agents.reap(10.0 + RESTART_DELAY_S / 2, 1.0))
    assert started == []
    list(agents.reap(10.0 + RESTART_DELAY_S, 1.0))
    assert started == ["placer"]


def test_a_cluster_that_was_never_reached_is_a_startup_error(agents: RayWorkers) -> None:
    read_reports(agents, code=1)
    assert "the head is gone" in agents.startup_error


def test_a_cluster_that_was_reached_before_is_no_startup_error(agents: RayWorkers) -> None:
    read_reports(agents, {"kind": "connected", "cluster": "192.0.2.7:6379"}, code=1)
    assert agents.startup_error == ""


def test_commands_are_sent_and_a_missing_placer_is_no_error(agents: RayWorkers) -> None:
    agents.placer = placer = Placer()  # type: ignore[assignment]
    agents.kill("pi")
    assert placer.stdin.getvalue() == b'{"kill": "pi"}\n'
    agents.placer = None
    agents.kill("pi")
    agents.close()
