"""A killed coordinator's run can be restored from its event log alone."""

from __future__ import annotations

import json
from collections import Counter
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.coordinator import Coordinator, restore_run
from coterie.rounds.coordinator.protocols.choice import make_rounds
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state.sample_ledger import SampleLedger

ENDLESS = {"epochs": 1e4}


def restored(h: Any, num_events: int | None = None) -> Run:
    run = Run(h.run.job, h.run.num_agents, make_rounds)
    restore_run(run, json.loads(json.dumps(h.events[:num_events])))
    return run


def with_reports(ledger: SampleLedger, truth: SampleLedger) -> dict[str, Any]:
    """The ledger after members have reported the rounds that were not logged."""
    for number, done in sorted(truth.provisional.items()):
        ledger.commit(number, done.leases)
    ledger.take_unlogged()
    return ledger.to_event()


def watched(harness: Any, num_agents: int, happen: Any, **options: Any) -> tuple[Any, list[Any]]:
    """A run, and its ledger after each event."""
    h = harness(num_agents, **options)
    seen: list[tuple[int, dict[str, Any]]] = []
    do = h._call

    def noting(act: Any) -> None:
        before = len(h.events)
        do(act)
        if h.run.planning.plan and len(h.events) > before:
            seen.append((len(h.events), json.loads(json.dumps(h.run.progress.ledger.to_event()))))

    h._call = noting
    h.num_train = 1000
    h.run_until_training()
    happen(h)
    h.run_to_end()
    return h, seen


def do_nothing(h: Any) -> None:
    pass


def test_layers_are_restored_from_the_last_decision(harness: Any) -> None:
    h = harness(2, until=ENDLESS)
    h.model_layers = (("0", 0.5, 4_000, 8.0, 16.0), ("2", 0.25, 8_000, 16.0, 4.0))
    h.run_until_training()
    assert [layer.name for layer in h.run.world.chain] == ["0", "2"]
    assert h.run.measurements.model_layers[1].sent_bytes == 4.0
    assert restored(h).measurements.model_layers == h.run.measurements.model_layers


def lose_a_member(h: Any) -> None:
    h.run_until(lambda: h.run.progress.ledger.committed > 3)
    h.kill("b")
    h.run_until(lambda: h.run.progress.ledger.num_epochs > 2)
    h.connect("b")


def silence_a_member(h: Any) -> None:
    h.silent.add("b")
    h.run_until(lambda: h.events_of("agent", state="suspected"))
    h.sample_s["a"] = 0.0009  # It has to evaluate, because the harness lets b return too early.
    h.run_until(lambda: h.run.progress.ledger.num_epochs > 2)
    h.silent.clear()


def commit_without_c(h: Any) -> None:
    """Rounds without c, whose samples are leased again before these rounds are final."""
    for _ in range(20):
        h.run_until(lambda: h.run.progress.ledger.issued)
        number = min(h.run.progress.ledger.issued)
        options = dict.fromkeys(("num_samples", "num_steps"), 1)
        options |= dict.fromkeys(("loss", "compute_s", "exchange_s"), 0.1)
        result = messages.RoundReport(
            group_version=1, first_round=number, last_round=number, cohort=("a", "b"), **options
        )
        h.send("a", result)
        for _ in range(2):
            h.step()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "happen"),
    [
        ("all-reduce", lose_a_member),
        ("all-reduce", commit_without_c),
        ("local-sgd(4)", do_nothing),
        ("local-sgd(4)", silence_a_member),
        ("local-sgd(4)", commit_without_c),
    ],
)
def test_the_ledger_can_be_restored_at_every_moment(harness, happen, strategy):
    h, seen = watched(harness, 3, happen, strategy=strategy, until={"epochs": 8.0})
    assert len(seen) > 20
    for num_events, books in seen:
        ledger = restored(h, num_events).progress.ledger
        found = with_reports(ledger, SampleLedger.from_event(books))
        assert json.loads(json.dumps(found)) == books


@pytest.mark.slow
def test_a_truncated_log_leaves_each_sample_in_one_place(harness):
    h, _ = watched(harness, 3, lose_a_member, until={"epochs": 5.0})
    began = next(at for at, event in enumerate(h.events) if event["kind"] == "books")
    for num_events in range(began + 1, len(h.events)):
        ledger = restored(h, num_events).progress.ledger
        learned: dict[int, Counter[int]] = {}
        for event in h.events[:num_events]:
            if event["kind"] == "committed":
                spans = [span for lease in event["leases"].values() for span in lease]
                at = learned.setdefault(event["data_epoch"], Counter())
                at.update(place for start, stop in spans for place in range(start, stop))
        for epoch, free in ledger.free.items():
            places = Counter(place for start, stop in free for place in range(start, stop))
            places.update(learned.get(epoch, Counter()))
            for held in (*ledger.issued.values(), *ledger.provisional.values()):
                if held.data_epoch == epoch:
                    spans = [span for lease in held.leases.values() for span in lease.spans]
                    places.update(place for start, stop in spans for place in range(start, stop))
            assert places == Counter(range(1000))


def test_a_complete_epoch_without_its_event_is_finished(harness):
    h, _ = watched(harness, 3, do_nothing, until={"epochs": 3.0})
    cut = next(at for at, event in enumerate(h.events) if event["kind"] == "epoch")
    before, after = restored(h, cut), restored(h, cut + 1)
    assert before.progress.ledger.num_epochs == after.progress.ledger.num_epochs == 1
    assert before.progress.ledger.take_unlogged()[1] == [0]
    assert after.progress.ledger.take_unlogged()[1] == []


def restarted(h: Any) -> Any:
    """Continues the run with another coordinator, to which no agent has reconnected yet."""
    h.coordinator = Coordinator(h.run.job, h.run.num_agents, None, json.loads(json.dumps(h.events)))
    h.run = h.coordinator.run
    h.pending.clear()
    now_s = h.now_s
    h._call(lambda c: c.start(now_s))
    return h


def test_estimates_are_restored_and_members_form_a_new_group(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.run_until(lambda: h.run.progress.ledger.committed > 60)
    before = h.run
    h = restarted(h)
    assert h.run.membership.is_reconnecting
    assert h.run.membership.group.members == before.membership.group.members
    assert h.run.planning.plan == before.planning.plan
    assert h.run.measurements.links.keys() == before.measurements.links.keys()
    assert h.run.layout == before.layout
    for name in h.names:
        h.send(name, h.reconnected(name))
    assert h.memberships[-1] == before.membership.group.members
    assert h.run.membership.group.version == before.membership.group.version + 1
    h.run_until(lambda: h.run.progress.ledger.committed > before.progress.ledger.committed + 60)
    assert h.events_of("decision")[-1]["cause"] == "the coordinator was restarted"
    assert len(h.messages_of(messages.ProbeSteps)) == 3  # nobody was measured again
    assert h.run.failure == ""


def test_a_newcomer_before_the_members_does_not_replace_the_ledger(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.run_until(lambda: h.run.progress.ledger.committed > 60)
    books = restored(h).progress.ledger.to_event()
    h = restarted(h)
    h.connect("d")
    assert h.run.progress.ledger.to_event() == books
    h = restarted(h)
    h.send_hello("e")
    h.send("e", h.task_ready(shape=(99,)))  # another model
    assert "e" not in h.run.membership.members
    for name in h.names:
        h.send(name, h.reconnected(name))
    assert h.memberships[-1] == h.names


def test_the_run_fails_if_no_member_with_the_model_reconnects(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.run_until(lambda: h.run.progress.ledger.num_epochs > 3)
    h = restarted(h)
    h.alive.clear()
    h.wait(6.0)
    assert "No agent that holds round" in h.run.failure
    assert "Resume from a checkpoint" in h.run.failure


def test_a_restarted_coordinator_awaits_members_in_a_long_step(harness):
    """They send heartbeats, which tell that they live, and answer questions after the step."""
    h = harness(until=ENDLESS).run_until_training()
    h.run_until(lambda: h.run.progress.ledger.num_epochs > 3)
    h = restarted(h)
    h.alive.clear()
    h.working |= set(h.names)
    h.wait(30.0)
    assert not h.run.is_done
    h.alive |= set(h.names)
    for name in h.names:
        h.send(name, h.reconnected(name))
    h.run_until_sent(messages.Block)


def test_reports_from_outside_the_group_are_ignored(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.kill("c")
    h.run_until(lambda: h.run.progress.ledger.committed > 20)
    h = restarted(h)
    number = max(h.run.progress.ledger.issued)
    stale = messages.RoundReport(
        group_version=1, first_round=number, last_round=number, cohort=("a", "b", "c"),
        num_samples=1, num_steps=1, loss=1.0, compute_s=1.0, exchange_s=1.0,
    )  # fmt: skip
    h.send("c", h.reconnected("c", hello=h.hello("c"), round=number, reports=(stale,)))
    assert number in h.run.progress.ledger.issued
    assert not h.run.membership.members["c"].has_state
    h.send("a", h.reconnected("a", reports=(stale,)))
    assert number not in h.run.progress.ledger.issued


def reconnection(h: Any, name: str) -> messages.Reconnected:
    """What an agent sends to a new coordinator: the rounds that it committed."""
    result = [
        (n, cohort) for n, (_, cohort) in h.executed_rounds.items() if n <= h.committed_rounds[name]
    ]
    reports = tuple(
        messages.RoundReport(
            group_version=0, first_round=n, last_round=n, cohort=cohort, num_samples=0, num_steps=0,
            loss=0.0, compute_s=0.0, exchange_s=0.0,
        )
        for n, cohort in result[-64:]
        if name in cohort
    )  # fmt: skip
    return h.reconnected(name, reports=reports)


acts = st.lists(
    st.tuples(
        st.sampled_from(["kill", "enter", "mute", "speak", "tear", "restart", "wait"]),
        st.sampled_from("bcd"),
        st.integers(0, 10),
    ),
    max_size=10,
)


@pytest.mark.slow
@settings(
    max_examples=settings.default.max_examples // 2,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(acts, st.booleans(), st.sampled_from(["all-reduce", "local-sgd(4)"]))
@example([("mute", "b", 1), ("kill", "c", 0), ("restart", "b", 5)], True, "all-reduce")
def test_each_sample_is_used_once_despite_silence_losses_and_restarts(
    harness, happening, holding, strategy
):
    h = harness(3, strategy=strategy, until={"epochs": 3.0})
    h.num_train, h.default_sample_s, h.breaks_mid_round = 400, 0.004, holding
    h.run_until_training()
    for act, name, answers in happening:
        if h.run.is_ending:
            break
        if act == "kill":
            h.silent.discard(name)
            h.kill(name)
        elif act == "enter" and name not in h.alive:
            h.connect(name)
        elif act == "mute":
            h.silent.add(name)
        elif act == "speak":
            h.silent.discard(name)
        elif act == "tear":
            h.send("a", messages.RoundAborted(group_version=h.run.membership.group.version))
        elif act == "restart" and h.run.progress.ledger.committed:
            replace(h)
        else:
            h.wait(answers / 4)
        for _ in range(answers):
            h.step()
    h.silent.clear()
    for _ in range(600):
        if not h.run.is_done:
            h.step()
    joined = sorted(h.run.membership.group_acks)
    assert h.run.is_done, f"group {h.run.membership.group.version} hangs, joined by {joined}"
    assert h.run.failure == ""
    assert h.times_trained() == {epoch: {1} for epoch in range(3)}
    assert (
        len({event["data_epoch"] for event in h.events_of("epoch")})
        == len(h.events_of("epoch"))
        == 3
    )


def replace(h: Any) -> None:
    """Restarts the coordinator; members that are not silent reconnect at once."""
    waiting = [*h.pending]
    restarted(h)
    h.pending.extend(waiting)
    for name in sorted(h.alive - h.silent):
        h.send(name, reconnection(h, name))
    h.wait(6.0)  # for silent members
    for name in sorted(h.silent & h.alive):
        h.send(name, reconnection(h, name))


def test_the_batch_of_a_script_is_restored(harness: Any) -> None:
    own = {"script": {"path": "train.py", "digest": "0"}, "task": None, "optimizer": None}
    h = harness(2, **own, until={}, batch=1)
    h.num_script_epochs = 1
    h.run_until_training()
    written = h.run.job.model_copy(update={"batch": 1})  # as its file has it
    again = Coordinator(written, 2, past_events=json.loads(json.dumps(h.events)))
    assert again.run.job == h.run.job


@pytest.mark.parametrize("fate", ["killed", "silent", "silent, then killed", "not in the group"])
def test_a_restored_run_counts_losses_as_the_coordinator_before(harness, fate):
    h = harness(until=ENDLESS).run_until_training()
    if fate == "not in the group":
        h.send_hello("d")
        h.kill("d")
    elif fate == "killed":
        h.kill("b")
    else:
        h.silent.add("b")
        h.run_until(lambda: h.events_of("agent", state="suspected"))
    if fate == "silent, then killed":
        h.kill("b")
    h.wait(1.0)
    before, after = h.run.membership, restored(h).membership
    assert (after.num_lost, after.num_suspected) == (before.num_lost, before.num_suspected)
    assert +after.failure_counts == +before.failure_counts
