"""The coordinator's failure handling, driven by messages, losses and time."""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.coordinator import (
    PROGRESS_INTERVAL_S,
    Coordinator,
)
from coterie.rounds.coordinator.failure_watch import ABORT_GRACE_S
from coterie.rounds.coordinator.state.agents import EVICT_AFTER_S, STUCK_ROUNDS, STUCK_S

acts = st.lists(
    st.tuples(
        st.sampled_from(["kill", "enter", "tear", "slow down", "wait"]),
        st.sampled_from("bcde"),
        st.integers(0, 12),
    ),
    max_size=8,
)

ASKED = [*5 * ["all-reduce"], *5 * ["local-sgd(4)"], "auto"]  # to weigh all is most of the work


@pytest.mark.slow
@settings(
    max_examples=settings.default.max_examples,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(acts, st.booleans(), st.sampled_from(ASKED))
def test_each_sample_is_used_once_as_long_as_one_member_lives(
    harness, happening, holding, strategy
):
    h = harness(3, strategy=strategy, checkpoint_every_s=0.5, until={"epochs": 2.0})
    h.num_train, h.default_sample_s, h.breaks_mid_round = 320, 0.004, holding
    h.run_until_training()
    for act, name, answers in happening:
        if h.run.is_ending:
            break
        if act == "kill":
            h.kill(name)
        elif act == "enter" and name not in h.run.membership.members:
            h.connect(name)
        elif act == "tear":
            h.send("a", messages.RoundAborted(group_version=h.run.membership.group.version))
        elif act == "slow down":
            h.sample_s[name] = h.sample_s.get(name, h.default_sample_s) * (answers + 1)
        else:
            h.wait(answers / 4)
        for _ in range(answers):
            h.step()
    h.run_to_end()
    assert h.run.failure == ""
    assert h.run.progress.ledger.num_epochs == 2
    assert h.times_trained() == {epoch: {1} for epoch in range(2)}
    assert h.checkpoints[-1].meta["round"] == h.run.progress.ledger.committed


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["auto", "all-reduce"])
def test_the_same_inputs_give_the_same_outputs(harness, job, strategy):
    h = harness(3, strategy=strategy, baselines=["solo", "equal"], until={"epochs": 30.0})
    h.run_until_training()
    h.kill("b")
    h.wait(1.0)
    h.connect("b")
    h.run_to_end()
    twin = Coordinator(
        job(3, strategy=strategy, baselines=["solo", "equal"], until={"epochs": 30.0}), 3
    )
    for act in h.inputs:
        act(twin)
    assert [(n, m) for n, m in twin.run.outbox.messages] == h.sent
    assert [{"kind": kind, **fields} for kind, fields in twin.run.outbox.events] == h.events
    assert twin.run.outbox.checkpoints == h.checkpoints


@pytest.mark.slow
def test_a_silent_member_is_suspected_early_and_evicted_late(harness):
    h = harness(until={"epochs": 1e4})
    h.default_sample_s = 0.005
    h.run_until_training()
    h.silent.add("b")
    began_s = h.now_s
    h.run_until(lambda: h.events_of("agent", state="suspected"))
    (suspected,) = h.events_of("agent", state="suspected")
    assert suspected["member"] == "b"
    assert suspected["reason"].startswith("silent for ")
    assert h.now_s - began_s < 4.0
    h.run_until_sent(messages.Block)
    assert h.memberships[-1] == ("a", "c")
    h.run_until(lambda: h.events_of("agent", state="lost"))
    assert [e["member"] for e in h.events_of("agent", state="lost")] == ["b"]
    assert h.now_s - began_s > EVICT_AFTER_S
    assert h.run.outbox.evicted == ["b"]
    assert not h.run.membership.suspects


def test_a_member_that_its_engine_cannot_see_is_lost_only_if_silent(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    h.silent.add("b")
    since_s = h.now_s
    assert not h.report_unreachable("b", "its node was given up", since_s)
    h.run_until(lambda: h.events_of("agent", state="suspected"))
    assert h.report_unreachable("b", "its node was given up", since_s)
    (lost,) = h.events_of("agent", state="lost")
    assert (lost["member"], lost["reason"]) == ("b", "its node was given up")
    assert "b" not in h.run.membership.suspects
    assert h.report_unreachable("b", "its node was given up", since_s)  # it is settled
    assert len(h.events_of("agent", state="lost")) == 1


def test_a_member_that_its_engine_cannot_see_may_still_respond(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    since_s = h.now_s
    h.run_until(lambda: h.run.membership.members["b"].detector.last_heard_s > since_s)
    assert h.report_unreachable("b", "its node was given up", since_s)
    assert not h.events_of("agent", state="lost")


def test_heartbeats_alone_keep_an_agent_connected(harness):
    h = harness(2)
    h.connect("a")
    h.send_hello("b")  # builds its task for long
    h.wait(3 * EVICT_AFTER_S, step_s=EVICT_AFTER_S - 0.1)
    assert h.run.membership.members.keys() == {"a", "b"}


def test_a_silent_agent_that_is_not_ready_is_not_awaited(harness):
    h = harness(2, agents={"local": 2, "join_timeout_s": 30.0})
    h.connect("a")
    h.send_hello("b")
    h.silent.add("b")
    h.wait(40.0)
    assert "Only 1 of 2 agents were ready within 30 s" in h.run.failure


def test_an_aborted_round_without_a_loss_forms_the_same_group_again(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    h.pending.clear()  # the synchronisation hangs
    for name in ("b", "a", "c"):
        h.send(name, messages.RoundAborted(group_version=1))
    h.wait(ABORT_GRACE_S)
    assert len(h.memberships) == 1
    h.wait(0.25)
    assert h.memberships == [("a", "b", "c"), ("a", "b", "c")]
    assert h.messages_of(messages.Membership)[-1].at_once
    h.run_until_sent(messages.Block)
    assert h.events_of("decision")[-1]["cause"] == "a synchronisation was aborted"
    assert h.run.membership.num_lost == 0


def test_a_loss_after_an_aborted_round_forms_one_new_group(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    h.pending.clear()
    h.send("a", messages.RoundAborted(group_version=1))
    h.wait(0.5)
    h.kill("b")
    assert h.memberships[-1] == ("a", "c")
    h.wait(3 * ABORT_GRACE_S)
    assert len(h.memberships) == 2


def test_an_aborted_round_of_an_earlier_group_changes_nothing(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    h.kill("c")
    h.send("a", messages.RoundAborted(group_version=1))
    h.run_until_sent(messages.Block, to="b")
    h.wait(2 * ABORT_GRACE_S)
    assert len(h.memberships) == 2


def test_messages_of_unknown_agents_are_ignored(harness):
    h = harness().run_until_training()
    before = (len(h.sent), len(h.events), h.run.progress.ledger.committed)
    everything = messages.RoundReport(
        group_version=1,
        first_round=1,
        last_round=5,
        cohort=("stranger",),
        num_samples=1,
        num_steps=1,
        loss=1.0,
        compute_s=1.0,
        exchange_s=1.0,
    )
    for message in (
        everything,
        messages.GroupFormed(group_version=1, round=9, has_restored_state=False, seconds=1.0),
        messages.Goodbye(),
    ):
        h.send("stranger", message)
    h.kill("stranger")
    assert (len(h.sent), len(h.events), h.run.progress.ledger.committed) == before


def test_a_late_report_of_a_lost_member_is_ignored(harness):
    h = harness().run_until_training()
    h.kill("c")
    h.send(
        "c",
        messages.RoundReport(
            group_version=1,
            first_round=1,
            last_round=1,
            cohort=("a", "b", "c"),
            num_samples=10,
            num_steps=1,
            loss=1.0,
            compute_s=1.0,
            exchange_s=1.0,
        ),
    )
    assert h.run.progress.ledger.committed == 0
    assert h.run_to_end().times_trained() == {0: {1}, 1: {1}, 2: {1}}


def test_a_goodbye_before_the_end_is_a_loss(harness):
    h = harness().run_until_training()
    h.send("b", messages.Goodbye())
    assert h.events_of("agent", member="b", state="lost")[0]["reason"] == "it left"
    assert h.memberships[-1] == ("a", "c")


def test_a_loss_that_is_reported_twice_counts_once(harness):
    h = harness().run_until_training()
    h.kill("b")
    h.kill("b")
    assert h.run.membership.num_lost == len(h.events_of("agent", state="lost")) == 1


def test_progress_is_logged_at_intervals_once_there_is_a_plan(harness):
    h = harness(until={"epochs": 1e4})
    h.connect("a")
    h.wait(5.0)
    assert not h.events_of("progress")
    h.connect("b", "c")
    h.run_until_sent(messages.Block)
    before = len(h.events_of("progress"))
    h.wait(10 * PROGRESS_INTERVAL_S, step_s=0.05)
    assert 9 <= len(h.events_of("progress")) - before <= 11


def test_a_failure_ends_the_run_once_and_for_good(harness):
    h = harness().run_until_training()
    reason = "b: expected finite values to share, found others in round 7"
    h.send("b", messages.RunFailed(reason=reason, traceback="Traceback:\n  line 3"))
    assert h.run.is_done
    assert h.run.failure == reason
    assert [e["text"] for e in h.events_of("said", member="b")] == ["Traceback:", "  line 3"]
    assert all(m.at_once for m in h.messages_of(messages.Stop))
    assert len(h.messages_of(messages.Stop)) == 3
    result = len(h.sent)
    h.send("c", messages.RunFailed(reason="another", traceback="Traceback of another"))
    h.wait(20.0)
    assert h.run.failure.startswith("b: ")
    assert len(h.sent) == result


# Suspected early, taken back by itself


def suspect(harness, name="b", sample_s=0.001, **options):
    """A run in which one member is silent and suspected."""
    h = harness(**{"until": {"epochs": 1e4}, **options})
    h.default_sample_s = sample_s
    h.run_until_training()
    h.silent.add(name)
    h.run_until(lambda: h.events_of("agent", member=name, state="suspected"))
    return h


def report(h, name, number, group_version=1, **options):
    known = {
        "group_version": group_version,
        "first_round": number,
        "last_round": number,
        "cohort": h.names,
        "num_samples": 1,
        "num_steps": 1,
        "loss": 1.0,
        "compute_s": 1.0,
        "exchange_s": 1.0,
    }
    return messages.RoundReport(**{**known, **options})


def test_samples_of_a_suspected_member_are_leased_again(harness):
    h = suspect(harness, until={"epochs": 2.0})
    assert h.memberships[-1] == ("a", "c")
    assert h.run.membership.num_suspected == 1
    h.run_to_end()
    assert h.run.failure == ""
    assert h.times_trained() == {0: {1}, 1: {1}}


def test_a_suspected_member_that_responds_returns_without_profiling(harness):
    h = suspect(harness)
    num_probes = len(h.messages_of(messages.ProbeSteps, to="b"))
    h.silent.clear()
    h.wait(0.25)
    assert [e["state"] for e in h.events_of("agent", member="b")][-2:] == ["suspected", "returned"]
    result = h.messages_of(messages.Membership, to="b")[-1]
    assert result.at_once
    assert result.members == ("a", "c")
    h.run_until(lambda: "b" in h.run.membership.up_to_date)
    assert h.memberships[-1] == ("a", "c", "b")
    assert h.events_of("agent", member="b")[-1]["state"] == "rejoined"
    assert (h.run.membership.num_rejoined, h.run.membership.num_lost, h.run.membership.missing) == (
        1,
        0,
        set(),
    )
    assert len(h.messages_of(messages.ProbeSteps, to="b")) == num_probes
    assert h.run.membership.up_to_date == {"a", "b", "c"}


def test_a_returning_member_gets_a_group_that_needs_no_earlier_one(harness):
    h = suspect(harness)
    h.silent.clear()
    h.run_until(lambda: "b" in h.run.membership.up_to_date)
    result = [h.messages_of(messages.Membership, to=name)[-1] for name in "abc"]
    assert {m.version for m in result} == {h.run.membership.group.version}
    assert [(m.at_once, m.discards_work) for m in result] == [
        (False, False),
        (True, True),
        (False, False),
    ]


def test_each_sample_is_used_once_however_often_members_fall_silent(harness):
    h = harness(3, until={"epochs": 6.0})
    h.num_train, h.default_sample_s = 1000, 0.004
    h.run_until_training()
    for name in "bcbabc":
        h.silent.add(name)
        h.wait(2.0)
        for _ in range(8):
            h.step()
        h.silent.clear()
        for _ in range(8):
            h.step()
    h.run_to_end()
    assert h.run.failure == ""
    assert h.run.membership.num_suspected > 3
    assert h.times_trained() == {epoch: {1} for epoch in range(6)}


def test_a_stuck_member_is_suspected_until_it_continues(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    h.computing_since_s["b"] = began_s = h.now_s
    h.run_until(lambda: h.events_of("agent", state="suspected"))
    (suspected,) = h.events_of("agent", state="suspected")
    assert suspected["member"] == "b"
    assert suspected["reason"].startswith("no progress for 1")
    assert h.now_s - began_s >= STUCK_S
    h.wait(30.0)  # it beats all the while
    assert h.memberships[-1] == ("a", "c")
    assert h.run.membership.suspects.keys() == {"b"}
    h.computing_since_s.clear()
    h.run_until(lambda: h.events_of("agent", member="b", state="rejoined"))
    assert h.memberships[-1] == ("a", "c", "b")


def test_a_stuck_member_that_reports_is_suspected_only_once(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    h.computing_since_s["b"] = h.now_s
    h.run_until(lambda: h.events_of("agent", state="suspected"))
    h.send("b", messages.RoundAborted(group_version=1))  # its next heartbeat is still to come
    assert h.run.membership.suspects.keys() == {"b"}
    h.computing_since_s.clear()
    h.run_until(lambda: h.events_of("agent", member="b", state="rejoined"))
    assert len(h.events_of("agent", state="suspected")) == 1


def test_a_member_as_busy_as_all_others_is_not_stuck(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    h.computing_since_s.update(dict.fromkeys("abc", h.now_s))  # a first step that is compiled, say
    h.wait(60.0)
    del h.computing_since_s["a"]
    h.wait(STUCK_S - 1.0)  # the others take a little longer
    assert not h.events_of("agent", state="suspected")
    h.wait(3.0)
    assert {event["member"] for event in h.events_of("agent", state="suspected")} == {"b", "c"}


def test_long_rounds_do_not_make_members_stuck(harness):
    h = harness(until={"epochs": 1e4}, agents={"local": 3}, strategy="local-sgd(100)")
    h.default_sample_s = 0.05
    h.run_until_training()
    h.computing_since_s["b"] = h.now_s
    longest_s = STUCK_ROUNDS * h.run.planning.plan.round_s
    assert longest_s > 2 * STUCK_S
    h.wait(longest_s - 1.0)
    assert not h.events_of("agent", state="suspected")
    h.wait(2.0)
    assert h.events_of("agent", state="suspected")


def test_the_last_up_to_date_member_is_never_suspected(harness):
    h = harness(2, until={"epochs": 1e4}).run_until_training()
    h.silent.update("ab")
    h.wait(EVICT_AFTER_S - 3.0)
    suspected = [e["member"] for e in h.events_of("agent", state="suspected")]
    assert len(suspected) == 1
    assert h.run.membership.group.members == (
        {"a", "b"} - set(suspected) and tuple({"a", "b"} - set(suspected))
    )
    h.silent.clear()
    h.run_until(
        lambda: len(h.run.membership.group.members) == 2 and h.run.progress.ledger.committed > 20
    )
    assert h.run.failure == ""


def test_reports_of_a_suspected_member_are_ignored_until_it_rejoins(harness):
    h = suspect(harness)
    h.silent.clear()
    before = (h.run.progress.ledger.committed, h.run.progress.ledger.to_event(), len(h.memberships))
    h.send("b", report(h, "b", h.run.progress.ledger.next_round - 1))
    assert "b" in h.run.membership.members  # it responds
    h.send("b", report(h, "b", h.run.progress.ledger.next_round - 1))
    h.send("b", messages.RoundAborted(group_version=1))
    h.send("b", messages.RoundAborted(group_version=h.run.membership.group.version))
    h.send(
        "b",
        messages.GroupFormed(
            group_version=1, round=99, last_valid_round=99, has_restored_state=False, seconds=0.1
        ),
    )
    assert (
        h.run.progress.ledger.committed,
        h.run.progress.ledger.to_event(),
        len(h.memberships),
    ) == before
    assert h.run.membership.abort_reported_at_s is None
    assert h.run.membership.members["b"].is_outdated
    h.run_until(
        lambda: "b" in h.run.membership.group.members and "b" in h.run.membership.up_to_date
    )
    assert not h.run.membership.members["b"].is_outdated


def evict(harness, **options):
    h = suspect(harness, sample_s=0.01, **options)  # Fewer rounds pass until the eviction.
    h.run_until(lambda: h.run.outbox.evicted)
    assert h.run.outbox.evicted == ["b"]
    h.run.outbox.evicted.clear()
    h.silent.clear()
    return h


@pytest.mark.slow
def test_an_evicted_agent_that_reconnects_is_not_profiled_again(harness):
    h = evict(harness)
    num_probes = len(h.messages_of(messages.ProbeSteps, to="b"))
    h.send("b", messages.Heartbeat())  # nobody knows it any more
    assert "b" not in h.run.membership.members
    h.send("b", h.reconnected("b"))
    assert h.run.membership.members["b"].device is not None
    h.run_until(lambda: h.events_of("agent", member="b", state="rejoined"))
    assert h.memberships[-1] == ("a", "c", "b")
    assert len(h.messages_of(messages.ProbeSteps, to="b")) == num_probes
    h.run_until(lambda: h.run.progress.ledger.committed > 1000)
    assert h.run.failure == ""


@pytest.mark.slow
def test_old_reports_of_an_evicted_agent_are_ignored(harness):
    h = evict(harness)
    h.run_until(lambda: h.run.progress.ledger.issued)
    issued = dict(h.run.progress.ledger.issued)
    stale = report(h, "b", max(issued))
    h.send("b", h.reconnected("b", reports=(stale,)))
    assert h.run.progress.ledger.issued == issued


@pytest.mark.slow
def test_an_agent_that_reconnects_with_another_model_is_rejected(harness):
    h = evict(harness)
    h.send("b", h.reconnected("b", ready=h.task_ready(shape=(11,))))
    assert "b" not in h.run.membership.members
    assert h.events_of("agent", member="b")[-1]["state"] == "refused"
    assert h.messages_of(messages.Stop, to="b")[-1].at_once
    before = h.run.progress.ledger.committed
    h.run_until(lambda: h.run.progress.ledger.committed > before + 100)
    assert h.run.failure == ""


def test_a_reconnection_of_a_connected_member_changes_nothing(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    before = (dict(h.run.membership.members), len(h.memberships), set(h.run.membership.up_to_date))
    h.send("b", h.reconnected("b"))
    assert (
        dict(h.run.membership.members),
        len(h.memberships),
        set(h.run.membership.up_to_date),
    ) == before
    assert not h.run.membership.members["b"].is_outdated


# Members that no longer hold the same


@pytest.mark.slow
def test_members_report_digests_at_intervals(harness):
    h = harness(until={"epochs": 1e4})
    h.run_until_training()
    h.run_until(lambda: h.now_s > 20.0)
    asked = [m.first_round for m in h.messages_of(messages.Block, to="a") if m.digest]
    assert 5 <= len(asked) <= 12


def test_slow_digests_are_requested_less_often(harness):
    h = harness(until={"epochs": 1e4})
    send, slow = h.send, {"digest": 1, "digest_s": 0.1}

    def send_slowly(name, message):
        is_slow = name == "a" and isinstance(message, messages.RoundReport)
        send(name, message.model_copy(update=slow) if is_slow else message)

    h.send = send_slowly
    h.run_until_training()
    h.run_until(lambda: h.now_s > 25.0)
    assert 2 <= sum(m.digest for m in h.messages_of(messages.Block, to="a")) <= 3


@pytest.mark.slow
@pytest.mark.parametrize("platform", ["", "another"])
def test_only_unlike_platforms_are_asked_for_sketches(harness, platform):
    h = harness(until={"epochs": 1e4}).run_until_training()
    h.run.membership.members["b"].ready = h.task_ready().model_copy(update={"platform": platform})
    h.run_until(lambda: h.now_s > 20.0)
    *_, last = (block for block in h.messages_of(messages.Block, to="a") if block.digest)
    assert last.sketch == bool(platform)


def test_members_with_different_digests_form_a_new_group(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    for name, digest in (("a", 1), ("b", 1)):
        h.send(name, report(h, name, 1, digest=digest))
    assert not h.events_of("disagreement")
    h.send("c", report(h, "c", 1, digest=2))
    (result,) = h.events_of("disagreement")
    assert (result["round"], result["digests"]) == (1, {"a": 1, "b": 1, "c": 2})
    assert h.memberships == [("a", "b", "c")] * 2
    assert h.messages_of(messages.Membership)[-1].at_once
    h.run_until(lambda: len(h.events_of("decision")) == 2)
    assert h.events_of("decision")[-1]["cause"] == "the agents' parameters differed after round 1"
    assert h.run.membership.checks.replicas == {}


def test_digests_of_earlier_groups_are_not_compared(harness):
    h = harness(until={"epochs": 1e4}).run_until_training()
    h.kill("c")
    h.run_until_sent(messages.Block, to="b")
    number = h.run.progress.ledger.committed + 1
    h.send("a", report(h, "a", number, group_version=1, digest=1))
    h.send("b", report(h, "b", number, group_version=2, digest=2))
    assert not h.events_of("disagreement")
