"""A coordinator that restarts from a compacted log knows what it would from the whole log."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coterie.engines.simulation.faults import Fault
from coterie.rounds.coordinator.coordinator import Coordinator
from coterie.rounds.coordinator.group import schedule
from coterie.runs.log import compaction
from coterie.runs.log.audit import audit
from tests.support.simulated_jobs import job, play

pytestmark = pytest.mark.slow

FAULTS = [Fault("b", 3.0, 1.0), Fault("", 6.0, 0.5, kind="coordinator"), Fault("a", 9.0)]


def restored(made: Any, lines: list[bytes]) -> tuple[object, ...]:
    events = [*map(json.loads, lines)]
    run = Coordinator(made, 3, past_events=events).run
    progress, members = run.progress, run.membership
    return (
        *(progress.ledger, progress.issued_strategy, progress.epoch_loss, run.elapsed_before_s),
        *(members.group, members.missing, members.num_lost, run.planning.plan, audit(events)),
    )


@pytest.mark.parametrize(
    "strategy", ["all-reduce", "chain(Timed(2), Reduce(), Outer(1.0))", "asynchronous(2)"]
)
def test_a_restart_restores_the_same_state(strategy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule, "LEDGER_INTERVAL_S", 1.0)
    for name, value in {"MAX_PROGRESS": 4, "RECENT_PROGRESS": 1, "MAX_WINDOWS": 5}.items():
        monkeypatch.setattr(compaction, name, value)
    made = job(strategy=strategy, until={"minutes": 0.2})
    outcome = play(made, FAULTS).outcome  # type: ignore[attr-defined]
    assert audit(outcome.events).is_exact
    start = {"seq": 0, "time_s": 0.0, "kind": "run", "format_version": compaction.FORMAT_VERSION}
    events = [start, *(event | {"seq": event["seq"] + 1} for event in outcome.events)]
    whole = [json.dumps(event).encode() + b"\n" for event in events]
    short: list[bytes] = []
    for end in range(0, len(whole), stride := len(whole) // 12):
        short += whole[end : end + stride]
        if extent := compaction.find_extent(short):
            short = list(compaction.compact(short, extent))
        assert restored(made, short) == restored(made, whole[: end + stride])
    num_blocks = [sum(b'"kind": "block"' in line for line in each) for each in (short, whole)]
    assert num_blocks[0] < num_blocks[1] / 4
