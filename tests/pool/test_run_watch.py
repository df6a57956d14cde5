"""What the pool learns from the event log of a run."""

import json

import pytest

from coterie.pool.decision.inputs import Measurements
from coterie.pool.decision.run_watch import DECLINED_S, DOUBTED_S, RunWatch
from coterie.runs.log.compaction import Extent, compact
from coterie.runs.log.event_log import EventLog


class Run:
    """Writes a log in virtual time. Its job takes 1,000 steps of 10 samples."""

    def __init__(self, folder):
        self.path = folder / "events.jsonl"
        self.now_s = 100.0
        self.steps = 0
        self.watch = RunWatch(folder)

    def log(self, kind, **fields):
        with EventLog(self.path, lambda: self.now_s) as log:
            log.write(kind, **fields)

    def plan(self, shares, per_s):
        devices = [
            {"name": "a", "overhead_s": 0.02, "per_sample_s": 0.008},
            {"name": "b", "overhead_s": 0.04, "per_sample_s": 0.016},
        ]
        chosen = {"shares": shares, "efficiency": 1.0, "goodput_per_s": per_s}
        self.log("decision", chosen=chosen, world={"batch": 10, "devices": devices})

    def train(self, seconds, per_s=100):
        for _ in range(seconds):
            self.now_s += 1
            self.steps += per_s // 10
            self.log("progress", steps=self.steps, fraction=self.steps / 1000, per_s=per_s)

    @property
    def measured(self):
        self.watch.update()
        return self.watch.measured


@pytest.fixture
def run(tmp_path):
    started = Run(tmp_path)
    started.log("run")
    started.log("agent", member="a", state="joined")
    started.now_s += 4
    started.plan({"a": 10}, 100)
    return started


def rebuilt(run):
    watch = RunWatch(run.path.parent)
    watch.update()
    return watch.measured


def test_the_remaining_time_and_the_gain_follow_the_present_agents(run):
    run.train(3)
    assert run.measured.eta_s == pytest.approx(97)
    assert (run.measured.join_s, run.measured.start_s) == ({"a": 4}, 5)
    assert run.measured.solo_per_s == pytest.approx({"a": 100, "b": 50})
    run.plan({"a": 7, "b": 3}, 140)
    assert run.measured.gain == pytest.approx(0.8)
    run.train(12, per_s=120)
    assert run.measured.timed_on == ("a", "b")
    assert run.measured.eta_s == pytest.approx((1000 - run.steps) / 12)
    assert run.measured.gain == pytest.approx(0.6)
    assert rebuilt(run) == run.measured


@pytest.mark.parametrize(
    ("num_steps", "allows_timed", "gains"),
    [(5000, True, True), (50, True, False), (5000, False, False)],
)
def test_timed_rounds_gain_even_if_smaller_batches_save_no_time(
    run, num_steps, allows_timed, gains
):
    world = {"batch": 10, "devices": [{"name": "a", "overhead_s": 1.0, "per_sample_s": 1e-6}]}
    world |= {"num_steps": num_steps, "allows_timed": allows_timed}
    run.log("decision", chosen={"shares": {"a": 10}, "efficiency": 1.0}, world=world)
    assert (run.measured.parallel_fraction > 0.5) == gains


def test_an_idle_agent_is_declined_for_a_while(run):
    run.train(2)
    assert not run.measured.declined
    run.train(5)
    assert run.measured.declined == {"b": "a"}
    run.log("agent", member="b", state="left")
    run.now_s += DECLINED_S
    run.train(1)
    assert not run.measured.declined


def test_an_idle_agent_is_declined_again_if_the_preferred_one_has_been_replaced(run):
    run.train(5)
    assert run.measured.declined == {"b": "a"}
    run.plan({"c": 10}, 100)
    run.train(5)
    assert run.measured.declined == {"a": "c", "b": "c"}


def test_a_decline_is_doubted_ever_later(run):
    for wait_s in (int(DOUBTED_S), int(4 * DOUBTED_S)):
        run.plan({"a": 10}, 100)
        run.train(3)
        run.log("agent", member="b", state="left")
        run.train(wait_s - 1)
        assert (run.measured.declined, run.measured.doubted) == ({"b": "a"}, set())
        run.train(1)
        assert run.measured.doubted == {"b"}
        run.log("agent", member="b", state="joined")


def test_the_newest_events_count(run):
    run.log("mode", can_resume=True)
    run.log("checkpoint", can_resume=False)
    run.log("demand", replicas=3)
    run.log("ranks", ranks={"a": [0]})
    stages = [{"peak_bytes": 5}, {"peak_bytes": 6}]
    run.log("decision", chosen={"shares": {"a": 1, "b": 1}, "split": {"pipelines": [stages]}})
    run.log("stopped")
    known = run.measured
    assert (known.can_resume, known.replicas, known.has_ranks) == (False, 3, True)
    assert (known.num_stages, known.split_bytes, run.watch.stopped_unix_s) == (2, 11, run.now_s)
    run.log("run")
    assert (run.measured.can_resume, run.measured.replicas) == (None, 0)


def test_damaged_and_incomplete_lines_are_skipped(run):
    run.train(3)
    before = run.measured
    line = json.dumps({"time_s": 1, "kind": "demand", "replicas": 2}).encode()
    with run.path.open("ab", buffering=0) as file:
        file.write(b'\xff\x00\n[1]\n{"time_s": 1, "kind": "progress", "steps": NaN}\n')
        file.write(b'{"time_s": 1, "kind": "decision", "chosen": 3}\n' + line)
        assert run.measured == before
        file.write(b"\n")
    assert run.measured.replicas == 2


def test_no_event_is_read_again_after_a_compaction(run, monkeypatch):
    run.train(20)
    assert run.measured.worked_s == 19
    run.train(1)
    monkeypatch.setattr("coterie.runs.log.compaction.MAX_WINDOWS", 2)
    lines = run.path.read_bytes().splitlines(keepends=True)
    run.path.write_bytes(b"".join(compact(lines, Extent(0, 20, 20))))
    assert run.path.stat().st_size < sum(map(len, lines))
    parsed = []
    monkeypatch.setattr(
        json, "loads", lambda line, real=json.loads: parsed.append(line) or real(line)
    )
    assert run.measured.worked_s == 20
    assert parsed == lines[-1:]


def test_a_missing_or_replaced_log_is_forgotten(run):
    run.train(3)
    assert run.measured.steps == 30
    run.path.write_bytes(b"".join(run.path.read_bytes().splitlines(keepends=True)[:-1]))
    assert run.measured.steps == 20
    run.path.unlink()
    for _ in range(30):
        run.log("demand", replicas=2)
    assert run.measured == Measurements(replicas=2)
    run.path.unlink()
    assert run.measured == Measurements()
