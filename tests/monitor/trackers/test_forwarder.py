"""A tracker gets each event once, whatever fails in between."""

from pathlib import Path

import pytest

from coterie.monitor.trackers.forwarder import Forwarder, weight_files

EVENTS = [{"seq": n, "time_s": n, "kind": "progress", "steps": n, "loss": 1.0} for n in range(500)]


class Memory:
    def __init__(self, run_id="a", capacity=1000):
        self.run_id, self.capacity, self.rows = run_id, capacity, []

    def log(self, rows):
        if len(self.rows) + len(rows) > self.capacity:
            raise ConnectionError
        self.rows += rows

    def finish(self, outcome, weights):
        self.outcome = outcome


def send(folder, tracker, events, machine=dict):
    forwarder = Forwarder(folder, "memory", lambda run: tracker)
    for event in events:
        forwarder.add(event)
    forwarder.flush(machine)
    forwarder.finish()
    return [row.step for row in tracker.rows]


def test_a_tracker_that_failed_gets_the_rest(tmp_path):
    tracker = Memory(capacity=300)
    with pytest.raises(ConnectionError):
        send(tmp_path, tracker, EVENTS)
    tracker.capacity = 1000
    assert send(tmp_path, tracker, EVENTS) == list(range(500))


def test_a_tracker_that_has_lost_the_run_gets_all_of_it(tmp_path):
    send(tmp_path, Memory("a"), EVENTS[:2])
    assert send(tmp_path, Memory("b"), EVENTS[:3]) == [0, 1, 2]


def test_figures_of_the_machine_go_with_the_newest_row(tmp_path):
    send(tmp_path, tracker := Memory(), EVENTS[:2], lambda: {"cpu": 7})
    assert [row.values.get("cpu") for row in tracker.rows] == [None, 7]


def test_a_run_that_never_trained_is_not_opened(tmp_path):
    send(tmp_path, Memory(), [{"seq": 0, "time_s": 0, "kind": "memory", "used_bytes": 9}])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("kinds", "ok", "outcome"),
    [
        ("stopped", True, "finished"),
        ("stopped", False, "interrupted"),
        ("error stopped", False, "failed"),
        ("error stopped run stopped", True, "finished"),
        ("stopped run", True, "failed"),
    ],
)
def test_a_tracker_learns_how_the_run_ended(tmp_path, kinds, ok, outcome):
    ends = [{"seq": n, "kind": kind, "ok": ok} for n, kind in enumerate(kinds.split(), 1)]
    send(tmp_path, tracker := Memory(), [EVENTS[0], *ends])
    assert tracker.outcome == outcome


def test_each_separate_task_has_its_weights():
    folder = Path(__file__).parents[2] / "compat/version_1/scripts/runs/scripts"
    assert weight_files(folder).keys() == {f"{n}/model.safetensors" for n in ("ann", "bob", "cid")}
