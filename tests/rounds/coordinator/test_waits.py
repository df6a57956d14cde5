"""A run that waits for more than 10 s logs what it waits for, and for which agents."""

from __future__ import annotations

import pytest

from coterie.cluster.transport.control import messages
from coterie.planner.explain import describe_decisions, explain
from coterie.rounds.coordinator.state.agents import EVICT_AFTER_S
from coterie.rounds.coordinator.waits import REPORT_AFTER_S
from coterie.runs.log.event_text import describe_event

ENDLESS = {"epochs": 1e4}
WAITS = {
    messages.ProbeSteps: "agents to time their steps",
    messages.ProbeHosts: "agents to connect to each other",
    messages.Membership: "agents to join the group",
    messages.ProbeLink: "agents to measure their links",
}


@pytest.mark.parametrize("request_type", WAITS, ids=lambda kind: kind.__name__)
def test_an_agent_that_does_not_answer_is_named(harness, request_type):
    h = harness().connect()
    h.run_until_sent(request_type, to="b")
    h.pending = type(h.pending)(each for each in h.pending if each[0] != "b")
    h.computing_since_s["b"] = h.now_s  # sends heartbeats, and nothing else
    h.run_until(lambda: h.events_of("waiting"))
    event = h.events_of("waiting")[0]
    assert event["text"] == f"waiting for {WAITS[request_type]}: b"
    assert (event["members"], event["over"]) == (["b"], False)
    assert REPORT_AFTER_S < event["seconds"] < REPORT_AFTER_S + 2.0


def test_a_wait_is_reported_once_and_so_is_its_end(harness):
    h = harness(2).connect("a")
    h.wait(30.0)
    h.connect("b")
    began, ended = h.events_of("waiting")
    assert began["text"] == "waiting for 2 agents to build the task"
    assert (ended["text"], ended["over"]) == ("waited 30 s for 2 agents to build the task", True)


def test_training_at_its_usual_speed_is_not_reported(harness):
    h = harness(until=ENDLESS)
    h.default_sample_s = 0.5  # rounds take 5 s
    h.run_until_training()
    h.run_until(lambda: h.run.progress.ledger.committed > 3)
    assert not h.events_of("waiting")


def test_an_agent_that_still_builds_its_task_is_slow_and_not_late(harness):
    h = harness(2, agents={"local": 2, "join_timeout_s": 20.0}).connect("a")
    h.send_hello("b")
    h.wait(100.0)
    assert not h.run.is_done
    h.silent.add("b")
    h.wait(21.0)
    assert "b did not build the task" in h.run.failure


def test_a_process_that_still_loads_is_slow_and_not_late(harness):
    h = harness(3, agents={"local": 3, "join_timeout_s": 20.0}).connect("a")
    h.working |= {"b", "c"}
    h.wait(100.0)
    assert not h.run.is_done
    assert h.events_of("waiting")[0]["text"] == "waiting for 3 agents to build the task: b, c"
    h.working.clear()
    h.wait(19.0)
    assert not h.run.is_done
    h.wait(2.0)
    assert "ready within 20 s (a). b, c did not build the task" in h.run.failure


def test_an_agent_that_builds_its_task_in_one_long_call_is_awaited(harness):
    """Its heartbeats stop: Python runs one thread at a time."""
    h = harness(2).connect("a")
    h.send_hello("b")
    h.silent.add("b")
    h.working.add("b")
    h.wait(3 * EVICT_AFTER_S)
    assert not h.run.is_done
    assert not h.events_of("agent", state="lost")
    h.silent.clear()
    h.send("b", h.task_ready())
    assert not h.run_to_end().run.failure


def test_a_run_that_resumes_by_itself_awaits_agents_that_load(harness):
    h = harness(2)
    h.run.is_auto_resumed = True
    h.connect("a")
    h.working.add("b")
    h.wait(100.0)
    assert not h.messages_of(messages.ProbeSteps)
    h.connect("b").run_to_end()
    assert h.memberships[0] == ("a", "b")


def test_screens_and_explanations_show_what_is_awaited(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.pending.clear()
    h.computing_since_s |= dict.fromkeys("abc", h.now_s)
    h.run_until(lambda: h.events_of("waiting"))
    text = "waiting for agents to finish their rounds: a, b, c"
    line = describe_event({**h.events_of("waiting")[0], "time_s": 1.0})
    assert (line.label, line.text) == ("waiting", text)
    assert any(text in line for line in describe_decisions(explain(h.events)))
