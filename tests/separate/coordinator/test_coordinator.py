from __future__ import annotations

import json
from typing import Any

import pytest

from coterie.cluster.transport.control.file_chunks import split_file
from coterie.cluster.transport.control.messages import (
    SERVER,
    AffinityReport,
    Goodbye,
    Heartbeat,
    Hello,
    LearnerFailed,
    LearnerProgress,
    LearnerReleased,
    LeaveRequest,
    Rejection,
    StateSent,
    Stop,
    TaskCapabilities,
)
from coterie.config.job import Job
from coterie.config.knowledge import KnowledgeSettings
from coterie.config.task_specs import SeparateSpec, SeparateTask
from coterie.separate.coordinator.coordinator import SeparateCoordinator, restore
from coterie.separate.coordinator.placement import PATIENCE_S, PLACEMENT_INTERVAL_S, update_groups
from coterie.separate.coordinator.run_state import LearnerState

NAMES = ("greek", "latin", "hira", "kata")
PAIRS = ({"greek", "latin"}, {"hira", "kata"})


def make_coordinator(
    names: tuple[str, ...] = NAMES, until: dict[str, float] | None = None, **sharing: Any
) -> SeparateCoordinator:
    metrics = {"accuracy": "m:accuracy"}
    tasks = {
        n: SeparateTask(model="m:net", train="m:train", test="m:test", metrics=metrics)
        for n in names
    }
    job = Job(
        name="x",
        task=SeparateSpec(tasks=tasks),
        optimizer="torch.optim:SGD",
        batch=8,
        until=until or {"steps": 9},
        knowledge=KnowledgeSettings(**sharing),
    )
    return SeparateCoordinator(job, num_agents=1)


def connect(run: SeparateCoordinator, agent: str, now_s: float, step_s: float = 0.1) -> None:
    card = {"name": agent, "pid": 1, "endpoint": "", "cores": 1, "memory_bytes": 1, "device": "cpu"}
    run.receive(agent, Hello(**card), now_s)
    run.receive(agent, TaskCapabilities(step_s=dict.fromkeys(run.run.learners, step_s)), now_s)


def learned(name: str, num_steps: int, accuracy: float = 0.5) -> LearnerProgress:
    counts = dict.fromkeys(("num_samples", "data_epoch", "num_epochs"), 0)
    about = {"loss": 1.0, "metrics": {"accuracy": accuracy}}
    return LearnerProgress(pupil=name, num_steps=num_steps, **counts, **about)


def placement(run: SeparateCoordinator) -> dict[str, str]:
    return {name: record.agent for name, record in run.run.learners.items()}


def settle(run: SeparateCoordinator, now_s: float) -> None:
    """Agents release the learners that are to move."""
    for name, record in run.run.learners.items():
        if record.moving_to:
            run.receive(record.agent, LearnerReleased(pupil=name, num_steps=3), now_s)


def test_related_tasks_move_together_once_their_affinity_is_known() -> None:
    run = make_coordinator(groups="auto")
    run.start(0.0)
    connect(run, "a", 0.0)
    connect(run, "b", 0.1)
    for name, home in zip(NAMES, "abab", strict=True):
        run.run.learners[name].agent, run.run.learners[name].moving_to = home, ""
    for name in NAMES:
        kin = next(pair for pair in PAIRS if name in pair)
        row = {other: (0.8 if other in kin else -0.5, 0.01) for other in NAMES}
        run.receive(
            placement(run)[name], AffinityReport(pupil=name, num_steps=30, affinities=row), 100.0
        )
    settle(run, 100.1)
    assert all(len({placement(run)[n] for n in pair}) == 1 for pair in PAIRS)
    assert len(set(placement(run).values())) == 2
    [*_, result] = [fields for kind, fields in run.run.outbox.events if kind == "homes"]
    assert "greek shares an agent with latin; hira shares an agent with kata" in result["text"]


def test_groups_of_the_job_are_logged() -> None:
    run = make_coordinator(groups=[["greek", "latin"], ["hira"]])
    run.start(0.0)
    connect(run, "a", 0.0)
    [result] = [fields for kind, fields in run.run.outbox.events if kind == "groups"]
    assert result == {"groups": (("greek", "latin"), ("hira",)), "by": "the job"}


def test_a_move_is_made_once_it_pays() -> None:
    run = make_coordinator(groups="all")
    run.start(0.0)
    connect(run, "a", 0.0)
    connect(run, "b", 0.5)
    assert set(placement(run).values()) == {
        "a"
    }  # just there: a move would cost more than it brings
    for now_s in (10.0, 20.0, 1 + PLACEMENT_INTERVAL_S):
        for agent in "ab":
            run.receive(agent, Heartbeat(), now_s)
        run.tick(now_s)
    settle(run, 32.0)
    assert set(placement(run).values()) == {"a", "b"}


def test_a_move_to_a_lost_agent_is_cancelled() -> None:
    run = make_coordinator(("greek", "latin"), groups="none")
    run.start(0.0)
    connect(run, "a", 0.0)
    connect(run, "b", 100.0)
    [moving] = [r for r in run.run.learners.values() if r.moving_to == "b"]
    run.handle_loss("b", "killed", 100.1)
    run.receive("a", LearnerReleased(pupil=moving.name, num_steps=3), 100.2)
    assert placement(run) == {"greek": "a", "latin": "a"}
    assert moving.name in run.run.sent_assignments["a"].students


def test_a_task_that_fails_while_it_moves_ends() -> None:
    run = make_coordinator(("greek", "latin"), groups="auto")
    run.start(0.0)
    connect(run, "a", 0.0)
    connect(run, "b", 100.0)
    [moving] = [r for r in run.run.learners.values() if r.moving_to == "b"]
    for _ in range(2):  # it was taken up once more before its agent knew
        run.receive("a", LearnerFailed(pupil=moving.name, reason="its test failed"), 100.1)
    assert [kind for kind, _ in run.run.outbox.events].count("warning") == 1
    assert not moving.moving_to
    assert run.run.sent_assignments["a"].idle == (moving.name,)
    run.handle_loss("a", "killed", 100.2)
    assert set(run.run.sent_assignments["b"].students) == {"greek", "latin"} - {moving.name}


def test_a_free_agent_soon_gets_another_task() -> None:
    run = make_coordinator(("greek", "latin", "hira"), groups="none")
    run.start(0.0)
    connect(run, "a", 0.0)
    connect(run, "b", 100.0)
    settle(run, 100.1)
    [alone] = [
        n for n, home in placement(run).items() if list(placement(run).values()).count(home) == 1
    ]
    free = placement(run)[alone]
    run.receive(free, learned(alone, 9), 110.0)
    for now_s in (110.5, 113.0):
        for agent in "ab":
            run.receive(agent, Heartbeat(), now_s)
        run.tick(now_s)
    settle(run, 113.1)
    assert list(placement(run).values()).count(free) == 2  # with the one that is done


def test_a_run_whose_goals_all_failed_ends() -> None:
    for until, failure in (
        ({"accuracy": 0.9}, ""),
        (
            {"greek/accuracy": 0.9},
            "The run can never end, because `until` has only greek/accuracy",
        ),
    ):
        run = make_coordinator(("greek", "latin"), until, groups="none")
        run.start(0.0)
        connect(run, "a", 0.0)
        for name, accuracy in (("greek", 0.1), ("latin", 0.8)):
            run.receive("a", learned(name, 5, accuracy), 1.0)
        run.receive("a", LearnerFailed(pupil="greek", reason="its data are gone"), 2.0)
        assert run.run.metrics == {"accuracy": 0.8, "latin/accuracy": 0.8}
        assert run.run.failure.startswith(failure)
        assert bool(run.run.failure) == bool(failure)


def test_slow_learners_join_their_group_later() -> None:
    run = make_coordinator(("greek", "latin", "hira"), groups="auto")
    run.start(0.0)
    connect(run, "a", 0.0)
    for name, other in (("greek", "latin"), ("latin", "greek")):
        row = {name: (1.0, 0.0), other: (0.8, 0.1)}
        run.receive("a", AffinityReport(pupil=name, num_steps=30, affinities=row), 10.0)
    assert run.run.sent_assignments["a"].seeking_affinity == ("hira",)
    assert not run.run.groups
    run.receive("a", Heartbeat(), 10 + PATIENCE_S)
    run.tick(10 + PATIENCE_S)
    assert run.run.sent_assignments["a"].groups == (("greek", "latin"),)
    row = dict.fromkeys(("greek", "latin", "hira"), (0.9, 0.1))
    run.receive("a", AffinityReport(pupil="hira", num_steps=30, affinities=row), 90.0)
    assert run.run.sent_assignments["a"].groups == (("greek", "hira", "latin"),)
    assert run.run.sent_assignments["a"].seeking_affinity == ()


def test_measured_groups_stay_within_those_of_the_job() -> None:
    run = make_coordinator(method="auto", groups=[["greek", "latin"], ["hira", "kata"]])
    run.start(0.0)
    connect(run, "a", 0.0)
    for name in NAMES:
        row = {} if name == "kata" else dict.fromkeys(("greek", "latin", "hira"), (0.8, 0.1))
        report = AffinityReport(pupil=name, num_steps=4, affinities=row, gain=(0.4, 0.1))
        run.receive("a", report, 1.0)
    assert run.run.groups == (("greek", "latin"),)


def test_models_that_cannot_be_compared_are_named() -> None:
    run = make_coordinator(("greek", "latin", "hira"), groups="auto")
    run.start(0.0)
    connect(run, "a", 0.0)
    for name, known in (("greek", "latin"), ("latin", "greek"), ("hira", "hira")):
        row = {name: (1.0, 0.0), known: (0.8, 0.1)}
        run.receive("a", AffinityReport(pupil=name, num_steps=30, affinities=row), 10.0)
    [result] = [fields["text"] for kind, fields in run.run.outbox.events if kind == "warning"]
    assert "whether hira is related to greek, latin, because" in result
    assert "name them in `knowledge.groups`" in result


def test_agents_are_sent_their_assignments_in_the_order_of_their_arrival() -> None:
    names = tuple(f"task-{number}" for number in range(8))
    run = make_coordinator(names)
    run.start(0.0)
    for number in range(8):
        connect(run, f"agent-{number}", 0.0)
    run.run.outbox.messages.clear()
    run.run.sent_assignments.clear()
    run.run.send_assignments()
    agents = [name for name, message in run.run.outbox.messages]
    assert agents == [f"agent-{number}" for number in range(8)]


def test_an_agent_that_its_engine_lost_is_ended() -> None:
    run = make_coordinator()
    run.start(0.0)
    connect(run, "a", 0.0)
    assert not run.confirm_loss("a", "its node was lost", since_s=0.0, now_s=1.0)
    assert run.confirm_loss("a", "its node was lost", since_s=0.0, now_s=2.0)
    assert run.run.outbox.evicted == ["a"]


def test_messages_that_the_server_rejected_are_logged() -> None:
    run = make_coordinator()
    run.start(0.0)
    run.receive(SERVER, Rejection(member="a", reason="expected a header"), 1.0)
    event = ("offence", {"member": "a", "reason": "expected a header"})
    assert event in run.run.outbox.events


def test_the_first_agent_is_awaited_while_it_loads() -> None:
    run = make_coordinator()
    run.start(0.0)
    for now_s in range(0, 200, 10):
        run.run.membership.record_signs_of_life({"a"}, now_s)
        run.tick(now_s)
    assert not run.run.is_done
    assert tuple(fields["text"] for kind, fields in run.run.outbox.events if kind == "waiting") == (
        "waiting for 1 agent to build the tasks: a",
    )
    run.tick(251.0)
    assert "agents was ready" in run.run.failure


def test_last_states_are_awaited_while_agents_live() -> None:
    run = make_coordinator()
    run.start(0.0)
    connect(run, "a", 0.0)
    run.stop("interrupted")
    for now_s in range(0, 60, 5):
        run.receive("a", Heartbeat(), now_s)
        run.tick(now_s)
    assert not run.run.is_done
    run.tick(66.0)
    assert run.run.is_done


def test_a_report_of_progress_does_not_look_at_all_learners(monkeypatch: Any) -> None:
    run = make_coordinator(tuple(f"t{number}" for number in range(20)))
    run.start(0.0)
    connect(run, "a", 0.0)
    seen: set[str] = set()
    monkeypatch.setattr(LearnerState, "has_reached_limit", lambda self, _: seen.add(self.name))
    run.receive("a", learned("t3", 2), 0.1)
    assert seen == {"t3"}


def test_an_agent_that_receives_sigterm_sends_its_states_which_are_saved_at_once() -> None:
    run = make_coordinator(("greek",))
    run.start(0.0)
    connect(run, "a", 0.0)
    run.receive("a", LeaveRequest(), 0.1)
    assert ("a", Stop(reason="it received SIGTERM")) in run.run.outbox.messages
    state = split_file(0, "greek/model.safetensors", b"x")
    for message in (*state, StateSent(pupil="greek", num_steps=5), Goodbye()):
        run.receive("a", message, 0.2)
    run.tick(0.3)
    assert run.run.outbox.checkpoints[-1].meta["steps"] == {"greek": 5}
    connect(run, "b", 0.4)
    assert placement(run) == {"greek": "b"}


def test_an_agent_that_reconnects_is_asked_once_for_its_learners() -> None:
    run = make_coordinator()
    run.start(0.0)
    connect(run, "a", 0.0)
    for now_s in (0.5, 1.0, 1.5):
        run.receive("a", Heartbeat(num_connections=2), now_s)
        if "a" not in run.run.membership.members:
            connect(run, "a", now_s)
    assert [m.kind for _, m in run.run.outbox.messages].count("who-are-you") == 1
    assert set(placement(run).values()) == {"a"}


def test_a_run_without_agents_says_so_and_ends_after_an_hour() -> None:
    run = make_coordinator()
    run.start(0.0)
    connect(run, "a", 0.0)
    for now_s in (2.0, 20.0, 3000.0):
        run.tick(now_s)
    assert "an agent to train the tasks: a" in dict(run.run.outbox.events)["waiting"]["text"]
    assert not run.run.is_done
    run.tick(3700.0)
    assert "No agent has been connected" in run.run.failure


def report_gains(gains: tuple[float | None, ...], late: str = "") -> SeparateCoordinator:
    """Return a coordinator whose classifiers all have a high affinity, and these gains."""
    run = make_coordinator()
    connect(run, "a", 0.0)
    row = dict.fromkeys(NAMES, (0.5, 0.01))
    for name, gain in zip(NAMES, gains, strict=True):
        about = {"gain": None if gain is None else (gain, 0.1), "is_too_late": name == late}
        run.receive("a", AffinityReport(pupil=name, num_steps=2, affinities=row, **about), 1.0)
    return run


@pytest.mark.parametrize(
    ("gains", "groups"),
    [
        ((0.12, 0.12, 0.12, 0.12), ()),
        ((0.4, 0.4, 0.05, None), (("greek", "latin"),)),
        ((0.9, 0.0, 0.0, 0.0), ()),
    ],
)
def test_classifiers_are_grouped_only_if_they_gain_over_training_alone(
    gains: tuple[float | None, ...], groups: Any
) -> None:
    run = report_gains(gains).run
    assert run.is_grouped
    assert run.groups == groups


def test_a_restarted_coordinator_remembers_gains_and_latecomers() -> None:
    first = report_gains((0.4, 0.4, 0.4, 0.0), late="hira").run
    second = make_coordinator().run
    for kind, fields in first.outbox.events:
        restore(second, json.loads(json.dumps({"kind": kind, **fields})))
    assert not update_groups(second)
    assert second.groups == (("greek", "latin"),)


def test_the_return_that_has_reached_the_target_is_the_one_reported() -> None:
    task = SeparateSpec(tasks={"taxi": {"kind": "reinforcement", "environment": "Taxi-v4"}})
    job = Job(name="x", task=task, optimizer="torch.optim:SGD", batch=8, until={"return": 4})
    run = SeparateCoordinator(job, num_agents=1)
    run.start(0.0)
    connect(run, "a", 0.0)
    for step, value in enumerate([4.5, -3.5], start=1):
        message = learned("taxi", step).model_copy(update={"metrics": {"return": value}})
        run.receive("a", message, 0.1 * step)
    assert run.run.is_ending
    assert run.run.metrics["return"] == 4.5


def test_the_check_of_one_policy_does_not_speak_for_the_others() -> None:
    policy = {"kind": "reinforcement", "environment": "Taxi-v4"}
    task = SeparateSpec(tasks={"good": policy, "bad": policy})
    job = Job(name="x", task=task, optimizer="torch.optim:SGD", batch=8, until={"return": 4})
    run = SeparateCoordinator(job, num_agents=1)
    run.start(0.0)
    connect(run, "a", 0.0)
    checked = {"return": 3.0, "check_return": 6.0, "check_episodes": 20.0}
    for name, metrics in (("bad", {"return": -9.0}), ("good", checked)):
        run.receive("a", learned(name, 1).model_copy(update={"metrics": metrics}), 0.1)
    assert not run.run.reached_limit()
    run.receive("a", learned("bad", 2).model_copy(update={"metrics": checked}), 0.2)
    assert "passed a check for 4" in run.run.reached_limit()
