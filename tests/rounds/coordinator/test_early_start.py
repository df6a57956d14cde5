"""Runs that invite machines: when they begin, whom they admit, and whose states they save."""

import pytest

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.failed_joins import RETRY_WAIT_S
from coterie.runs.time_account import TimeAccount

AGENTS = {"local": 1, "remote": 1, "start_early": True, "join_timeout_s": 1e5}
LARGE = (20_000_000,)


def inviting(harness, shape=(10,), allows_timed=False, **settings):
    usual = {"agents": AGENTS, "strategy": "auto", "until": {"steps": 300}}
    h = harness(2, own_agents=("a",), **usual | settings)
    h.sample_s = dict.fromkeys(h.names, 2.0 / h.run.job.batch)
    h.allows_timed = allows_timed
    join(h, h.names[0], shape)
    return h


def join(h, name, shape=(10,)):
    h.send_hello(name)
    h.send(name, h.task_ready(shape))


def test_a_long_run_begins_alone_and_uses_a_machine_that_comes_later(harness):
    h = inviting(harness)
    h.run_until(lambda: h.run.progress.ledger.num_steps > 2)
    h.connect(h.names[1]).run_until(lambda: len(h.run.planning.plan.shares) == 2)
    assert len(h.messages_of(messages.ProbeSteps)) == 2


@pytest.mark.parametrize(
    "settings",
    [
        {"until": {"steps": 5}},
        {"until": {"steps": 300, "minutes": 10}},
        {"strategy": "all-reduce"},
        {"agents": AGENTS | {"use_all": True}},
        {"agents": AGENTS | {"start_early": False}},
    ],
)
def test_other_runs_wait_for_the_invited_machine(harness, settings):
    h = inviting(harness, **settings)
    h.run_until(lambda: h.now_s > 20)
    assert not h.run.has_begun
    h.connect(h.names[1]).run_until(lambda: h.run.has_begun)
    assert len(h.messages_of(messages.ProbeSteps)) == 2


@pytest.mark.parametrize("allows_timed", [True, False])
def test_a_machine_that_loads_for_long_does_not_hold_up_the_run(harness, allows_timed):
    h = inviting(harness, allows_timed=allows_timed)
    h.send_hello(h.names[1])
    h.run_until(lambda: h.run.has_begun)
    assert h.now_s < 20


@pytest.mark.parametrize("allows_timed", [True, False])
def test_a_machine_that_is_timing_its_steps_gets_half_a_step(harness, monkeypatch, allows_timed):
    h = harness(2, own_agents=("a",), agents=AGENTS, strategy="auto", until={"steps": 300})
    h.sample_s = dict.fromkeys(h.names, 20.0 / h.run.job.batch)
    h.allows_timed = allows_timed
    replies = h._replies

    def reply_unless_timing(name, sent):
        return () if name == "b" and isinstance(sent, messages.ProbeSteps) else replies(name, sent)

    monkeypatch.setattr(h, "_replies", reply_unless_timing)
    join(h, "b")
    join(h, "a")
    h.run_until(lambda: h.run.has_begun)
    assert 10 <= h.now_s < 20


def test_the_wait_for_a_loading_machine_does_not_grow_with_the_model(harness):
    h = inviting(harness, (200_000_000,))
    h.send_hello(h.names[1])
    h.run_until(lambda: h.run.has_begun)
    assert h.now_s < 60


@pytest.mark.parametrize("needs_closure", [False, True])
def test_a_loading_machine_is_awaited_if_a_closure_rules_out_timed_rounds(harness, needs_closure):
    h = harness(2, own_agents=("a",), agents=AGENTS, strategy="auto", until={"steps": 300})
    h.sample_s = dict.fromkeys(h.names, 2.0 / h.run.job.batch)
    h.allows_timed = True
    h.send_hello("a")
    h.send("a", h.task_ready(LARGE, needs_closure))
    h.send_hello("b")
    h.run_until(lambda: h.run.has_begun)
    assert (h.now_s > 5) == needs_closure


def test_a_link_is_measured_again_after_another_machine_has_downloaded_the_model(harness):
    h = inviting(harness, (2_500_000,))
    h.send_hello("late")
    h.bytes_per_s[frozenset(h.names)] = 1e3
    join(h, h.names[1], (2_500_000,))
    h.run_until(lambda: h.run.progress.ledger.num_steps > 2)
    assert len(h.run.planning.plan.shares) == 1
    h.bytes_per_s[frozenset(h.names)] = 1e9
    h.kill("late")
    h.run_until(lambda: len(h.run.planning.plan.shares) == 2)


@pytest.mark.parametrize(("costs", "num_agents"), [((4, 4), 1), ((2, 6), 2)])
def test_a_slow_machine_helps_if_it_can_take_the_short_samples(harness, costs, num_agents):
    h = harness(2, strategy="auto", batch=8, exact=True)
    h.sample_s = {"a": 1.0, "b": 9.0}
    for name in h.names:
        h.send_hello(name)
        h.send(name, h.task_ready().model_copy(update={"sample_costs": costs * (h.num_train // 2)}))
    h.run_until(lambda: h.run.has_begun)
    assert len(h.run.planning.plan.shares) == num_agents


def test_an_agent_that_is_ready_later_than_the_required_ones_is_measured_once(harness):
    h = harness(2)
    h.send_hello("late")
    h.connect().send("late", h.task_ready())
    assert len(h.messages_of(messages.ProbeSteps, to="late")) == 1


def test_a_large_state_is_not_sent_to_a_machine_that_joins_near_the_end(harness):
    h = inviting(harness, LARGE, until={"steps": 80})
    h.bytes_per_s[frozenset(h.names)] = 1e7
    h.run_until(lambda: h.run.progress.ledger.num_steps > 65)
    join(h, h.names[1], LARGE)
    assert h.run_to_end().memberships == [h.names[:1]]
    assert h.names[1] in h.events_of("note")[-1]["text"]
    events = ({"time_s": 0.0} | each for each in h.events)
    assert TimeAccount(events).alone()[0] == h.names[0]


@pytest.mark.parametrize(("strategy", "num_states"), [("auto", 1), ("local-sgd(16)", 2)])
def test_auto_does_not_upload_the_large_optimizers_of_local_steps(
    harness, monkeypatch, strategy, num_states
):
    # The task must be a plain one, but the harness executes only fixed rounds.
    monkeypatch.setattr(
        "coterie.rounds.coordinator.decisions.replanning.allows_timed", lambda _: False
    )
    h = inviting(
        harness,
        LARGE,
        allows_timed=True,
        strategy=strategy,
        until={"steps": 80},
        trade_quality=True,
    )
    h.bytes_per_s[frozenset(h.names)] = 1e7
    join(h, h.names[1], LARGE)
    assert h.run_to_end().memberships[-1] == h.names
    assert sum(name.startswith("state/") for name in h.checkpoints[-1].files) == num_states


@pytest.mark.parametrize(
    ("start_early", "has_joined", "begins"),
    [(None, True, True), (None, False, False), (False, True, False)],
)
def test_timed_rounds_do_not_wait_for_a_required_machine_to_load(
    harness, start_early, has_joined, begins
):
    agents = AGENTS | {"start_early": start_early}
    h = inviting(harness, allows_timed=True, agents=agents, until={"steps": 900})
    if has_joined:
        h.send_hello("b")
    h.run_until(lambda: h.run.has_begun or h.now_s > 20)
    assert h.run.has_begun == begins
    texts = [event["text"] for event in h.events_of("waiting")]
    assert any("1 more must join from another machine" in each for each in texts) != has_joined


def test_a_short_run_waits_for_a_required_machine_that_failed_to_load(harness):
    agents = AGENTS | {"start_early": None}
    h = inviting(harness, allows_timed=True, agents=agents, until={"steps": 900})
    h.sample_s["a"] = 1e-4
    h.send_hello("b")
    h.kill("b")
    h.run_until(lambda: h.run.has_begun or h.now_s > 20)
    assert not h.run.has_begun


def refuse(h, name):
    h.send_hello(name)
    h.send(name, messages.JobRefused(reason="No such file: settings.json"))


def test_a_run_stops_waiting_for_a_machine_that_cannot_run_it(harness):
    h = inviting(harness, until={"steps": 5}, agents=AGENTS | {"invited": True})
    refuse(h, h.names[1])
    h.run_until(lambda: h.now_s > RETRY_WAIT_S / 2)
    refuse(h, h.names[1])  # A paired machine tries again and again.
    assert not h.run.has_begun
    h.run_until(lambda: h.now_s > RETRY_WAIT_S + 5 or h.run.has_begun)
    assert h.run.num_agents == 1
    h.run_until(lambda: h.run.is_done)
    assert not h.run.failure


def test_a_run_that_needs_the_failed_machine_stops(harness):
    agents = AGENTS | {"invited": True}
    h = inviting(harness, until={"steps": 5}, agents=agents, backup_on="laptop")
    refuse(h, h.names[1])
    h.run_until(lambda: h.run.is_done)
    assert "has left before training began" in h.run.failure
