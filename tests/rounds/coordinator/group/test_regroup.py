"""Groups after losses, for newcomers and for new plans."""

from __future__ import annotations

import pytest

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.coordinator import restore_run
from coterie.rounds.coordinator.group.schedule import drain_rounds

ENDLESS = {"epochs": 1e4}


def test_members_receive_each_others_contacts(harness):
    h = harness().connect()
    _, term = h.run_until_sent(messages.Membership)
    assert (term.version, term.members, term.contacts) == (
        1,
        ("a", "b", "c"),
        ("a:1", "b:1", "c:1"),
    )
    assert not term.at_once
    h.run_until_sent(messages.Block)
    h.kill("a")
    assert h.messages_of(messages.Membership)[-1].contacts == ("b:1", "c:1")


def test_newcomers_join_between_rounds(harness):
    h = harness(until=ENDLESS)
    h.num_train = 6400  # epochs of many blocks
    h.run_until_training()
    h.connect("d")
    h.run_until(lambda: h.run.membership.members["d"].device)
    assert not h.run.progress.ledger.is_idle
    assert h.memberships == [("a", "b", "c")]
    h.run_until_sent(messages.Membership, to="d")
    assert not h.run.progress.ledger.is_idle, "the others have not waited for its measurements"
    assert not h.messages_of(messages.Membership)[-1].at_once
    assert h.memberships[-1] == ("a", "b", "c", "d")
    h.run_until_sent(messages.Block, to="d")
    assert h.events_of("decision")[-1]["cause"] == "d joined"


def test_a_returning_member_is_listed_after_up_to_date_ones(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.kill("a")
    h.run_until(lambda: h.run.progress.ledger.committed > 20)
    h.connect("a")
    h.run_until_sent(messages.Block, to="a")
    assert h.memberships == [("a", "b", "c"), ("b", "c"), ("b", "c", "a")]
    assert h.events_of("agent", member="a", state="rejoined")
    assert h.run.membership.num_rejoined == 1


def test_a_returning_agent_is_planned_with_its_former_cpu_quota(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.run.membership.members["a"].granted_cores = 0.25
    h.kill("a")
    h.run_until_sent(messages.Block)
    h.connect("a")
    assert h.run.world.device("a").cores == 0.25


def test_a_newcomer_waits_until_the_group_has_recovered(harness):
    h = harness(until=ENDLESS, strategy="auto").run_until_training()
    h.connect("d")
    h.run_until(lambda: h.run.membership.members["d"].device)
    h.kill("b")  # the survivors decide before a link to d is known
    h.run_until_sent(messages.Block, to="d")
    assert h.run.failure == ""
    assert h.memberships == [("a", "b", "c"), ("a", "c"), ("a", "c", "d")]
    assert [d["cause"] for d in h.events_of("decision")] == [
        "first plan",
        "b was lost",
        "d joined",
    ]


def test_two_newcomers_join_one_after_the_other(harness):
    h = harness(until=ENDLESS, strategy="auto").run_until_training()
    h.connect("d")
    h.run_until_sent(messages.Membership, to="d")
    h.connect("e")
    h.run_until(lambda: h.run.membership.members["e"].device)
    h.run_until_sent(messages.Block, to="e")
    assert h.run.failure == ""
    assert h.memberships[-1] == ("a", "b", "c", "d", "e")


def test_losing_a_newcomer_before_it_joins_changes_nothing(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.connect("d")
    h.run_until_sent(messages.Membership, to="d")
    h.kill("d")
    h.run_until(lambda: len(h.memberships) == 3 and h.run.progress.ledger.committed > 100)
    assert h.memberships[-1] == ("a", "b", "c")
    assert h.events_of("decision")[-1]["cause"] == "d was lost"


def test_a_loss_while_a_newcomer_joins_delays_it(harness):
    h = harness(until=ENDLESS).run_until_training()
    h.connect("d")
    h.run_until_sent(messages.Membership, to="d")
    h.kill("b")
    h.run_until_sent(messages.Block, to="d")
    assert h.memberships[-2:] == [("a", "c"), ("a", "c", "d")]
    assert [d["cause"] for d in h.events_of("decision")][-2:] == ["b was lost", "d joined"]


def test_no_member_copies_parameters_of_a_newcomer(harness):
    h = harness(1, until=ENDLESS).run_until_training()
    h.run_until(lambda: h.run.progress.ledger.committed > 20)
    h.connect("b")
    h.run_until_sent(messages.Membership, to="b")
    h.kill("a")  # the only one that has learned anything
    assert h.run.failure == "All agents that had the trained model have failed or left."


def leave_c_out(harness, **options):
    """The first plan leaves out the slow agent."""
    h = harness(strategy="auto", until=ENDLESS, **options)
    h.sample_s["c"] = 1.0
    h.connect().run_until_sent(messages.Block)
    return h


def test_a_plan_without_a_member_forms_a_group_without_it(harness):
    h = leave_c_out(harness)
    assert h.run.planning.plan.shares.keys() == {"a", "b"}
    assert h.memberships == [("a", "b", "c"), ("a", "b")]
    assert not h.messages_of(messages.Membership)[-1].at_once
    assert not h.messages_of(messages.Block, to="c")


def test_losing_an_agent_that_is_left_out_changes_nothing(harness):
    h = leave_c_out(harness)
    h.run_until(lambda: h.run.progress.ledger.committed > 100)
    assert len(h.memberships) == 2
    h.kill("c")
    h.run_until(lambda: h.run.progress.ledger.committed > 200)
    assert (len(h.memberships), h.run.membership.num_lost) == (2, 0)


def call_c_in(harness):
    """An agent that was left out is needed later: b alone cannot hold the batch."""
    h = harness(strategy="auto", until=ENDLESS)
    h.sample_s["c"], h.memory_bytes["b"] = 1.0, 25_000
    h.connect()
    h.run_until(lambda: h.run.progress.ledger.committed > 100)
    assert h.run.membership.group.members == ("a", "b")
    h.kill("a")
    h.run_until(lambda: h.run.membership.group.members == ("b", "c"))
    return h


def test_an_agent_that_is_left_out_joins_when_it_is_needed(harness):
    h = call_c_in(harness)
    h.run_until_sent(messages.Block, to="c")
    assert h.run.membership.up_to_date == {"b", "c"}
    assert h.events_of("agent", member="c", state="healed")
    assert h.run.membership.num_rejoined == 0  # it was never lost


def test_an_agent_that_was_left_out_is_outdated_until_it_joins(harness):
    h = call_c_in(harness)
    h.kill("b")
    assert h.run.failure == "All agents that had the trained model have failed or left."


def dismiss_c(harness):
    """A new plan leaves out c, which still has rounds of the group before."""
    h = harness(until=ENDLESS, strategy="auto")
    h.num_train = 6400  # epochs of many blocks
    h.run_until_training()
    h.sample_s["c"] = 0.02
    h.run_until(lambda: "c" not in h.run.membership.group.members)
    assert any("c" in under_way.leases for under_way in h.run.progress.ledger.issued.values())
    assert (h.run.membership.group.version, h.run.membership.group.at_once) == (2, False)
    return h


def test_aborted_rounds_of_the_group_before_are_recovered(harness):
    h = dismiss_c(harness)
    h.send("a", messages.RoundAborted(group_version=1))
    h.pending = type(h.pending)(
        each for each in h.pending if not isinstance(each[1], messages.Membership)
    )
    h.wait(1.5)
    assert (h.run.membership.group.version, h.run.membership.group.at_once) == (3, True)
    h.run_until(lambda: h.run.progress.ledger.num_epochs == 2)
    assert [h.times_trained()[epoch] for epoch in (0, 1)] == [{1}, {1}]


def test_losing_a_member_with_rounds_of_the_group_before_aborts_them(harness):
    h = dismiss_c(harness)
    h.kill("c")
    assert h.run.membership.num_lost == 1
    assert h.messages_of(messages.Membership)[-1].at_once
    h.run_until(lambda: h.run.progress.ledger.num_epochs == 2)
    assert [h.times_trained()[epoch] for epoch in (0, 1)] == [{1}, {1}]


@pytest.mark.parametrize("num_newcomers", [1, 2])
def test_newcomers_measure_links_to_agents_that_are_left_out(harness, num_newcomers):
    h = harness(until=ENDLESS)
    h.bytes_per_s = {frozenset((peer, "c")): 100.0 for peer in "abde"}
    h.connect()
    h.run_until(lambda: h.run.progress.ledger.committed > 20)
    assert h.run.planning.left_out == {"c"}
    h.connect(*"de"[:num_newcomers])
    h.run_until_sent(messages.Block, to="d")
    h.run_until(lambda: h.run.progress.ledger.committed > 200)
    assert h.run.failure == ""
    assert h.run.planning.left_out == {"c"}
    assert h.memberships[-1] == tuple("abde"[: 2 + num_newcomers])
    assert len(h.memberships) <= 6


def test_only_unknown_links_are_probed(harness):
    h = harness(until=ENDLESS).run_until_training()
    assert len(h.messages_of(messages.ProbeLink)) == 3
    h.kill("b")
    h.run_until_sent(messages.Block)
    h.connect("b")
    h.run_until_sent(messages.Block, to="b")
    assert len(h.messages_of(messages.ProbeLink)) == 3
    h.connect("d")
    h.run_until_sent(messages.Block, to="d")
    assert len(h.messages_of(messages.ProbeLink)) == 3 + 3


def test_all_who_were_lost_together_are_named(harness):
    h = harness(4, until=ENDLESS).run_until_training()
    h.kill("b", "d")
    h.run_until(lambda: len(h.events_of("decision")) == 2)
    assert h.events_of("decision")[-1]["cause"] == "b and d were lost"
    assert h.memberships[-1] == ("a", "c")


@pytest.mark.parametrize("first", ["a", "b"])
def test_an_acknowledgement_of_an_earlier_group_does_not_count(harness, first):
    h = harness().connect()
    h.run_until_sent(messages.Membership, to="c")
    h.kill("c")
    h.pending.clear()
    for name in ("a", "b"):
        h.send(
            name,
            messages.GroupFormed(group_version=1, round=0, has_restored_state=False, seconds=0.0),
        )
    assert h.run.membership.group_acks == {}
    other = "b" if first == "a" else "a"
    h.send(
        first, messages.GroupFormed(group_version=2, round=0, has_restored_state=False, seconds=0.0)
    )
    assert not h.messages_of(messages.Block)
    h.send(
        other, messages.GroupFormed(group_version=2, round=0, has_restored_state=False, seconds=0.0)
    )
    assert h.run.membership.group_acks.keys() == {"a", "b"}


def with_server(harness, **options):
    """Two members and their server, which connects after a second."""
    h = harness(2, strategy="parameter-server()", until=ENDLESS, **options)
    h.wait(1.0)
    h.send(messages.SERVER, h.server_hello(7))
    return h.connect()


def test_a_server_is_replaced_after_the_time_that_another_takes_to_start(harness):
    h = with_server(harness)
    h.run_until_sent(messages.Block)
    while h.run.membership.server.hello is not None:
        silent_s = h.now_s - h.run.membership.server.detector.last_heard_s
        h.wait(0.25)
    assert silent_s == pytest.approx(1.5)  # three beats, and longer than the second that it took
    assert h.run.outbox.evicted == [messages.SERVER]
    assert [event["state"] for event in h.events_of("server")] == ["joined", "suspected"]
    h.wait(10.0)
    assert len(h.memberships) == 1  # members wait


def test_a_paused_coordinator_does_not_replace_the_server(harness):
    h = with_server(harness)
    h.run_until_sent(messages.Block)
    h.wait(10.0, step_s=10.0)
    h.send(messages.SERVER, messages.Heartbeat())
    h.wait(1.0)
    assert h.run.membership.server.hello is not None


def test_a_replaced_server_is_ignored(harness):
    h = with_server(harness)
    h.run_until_sent(messages.Block)
    h.wait(3.0)
    h.send(messages.SERVER, h.server_hello(7))
    assert h.run.membership.server.hello is None
    h.send(messages.SERVER, h.server_hello(8))
    h.send(messages.SERVER, h.server_hello(7))
    h.run_until_sent(messages.Membership, to="a")
    assert [result.server_address for result in h.messages_of(messages.Membership, to="a")] == [
        "there:7",
        "there:8",
    ]
    successor = harness(2, strategy="parameter-server()")
    restore_run(successor.run, h.events)
    assert successor.run.is_fenced(h.server_hello(7))
    assert not successor.run.is_fenced(h.server_hello(8))


def test_agents_rejoin_where_no_member_holds_the_model(harness):
    h = harness(2, until=ENDLESS).run_until_training()
    h.connect("c")
    h.kill("a", "b")
    assert h.run.failure
    assert h.messages_of(messages.Stop, to="c")[-1].should_rejoin


def test_an_agent_of_before_the_resumption_starts_again(harness):
    """It was disconnected, and others have trained on its samples since."""
    h = harness(2, until=ENDLESS).run_until_training()
    h.committed_rounds["c"] = 99
    h.send("c", h.reconnected("c", group_version=7))
    assert h.messages_of(messages.Stop, to="c")[-1].should_rejoin
    assert "c" not in h.run.membership.members
    h.connect("c")
    h.run_until_sent(messages.Block, to="c")


@pytest.mark.parametrize("num_here", [0, 1])
def test_a_run_that_resumes_by_itself_waits_for_lost_agents(harness, num_here):
    h = harness(2, until=ENDLESS)
    h.run.is_auto_resumed = True
    for name in "ab"[:num_here]:
        h.connect(name)
    h.wait(19.0)
    assert not h.messages_of(messages.ProbeSteps)
    h.wait(2.0)
    assert bool(h.messages_of(messages.ProbeSteps)) == bool(num_here)
    h.wait(42.0)
    assert bool(h.run.failure) != bool(num_here)


def narrow(harness, **agents):
    """Two agents that can hold the batch only together."""
    h = harness(2, until=ENDLESS, agents={"local": 2, **agents})
    h.memory_bytes = dict.fromkeys("ab", 25_000)
    h.run_until_training()
    h.run_until(lambda: h.run.progress.ledger.committed > 20)
    return h


@pytest.mark.parametrize(("how", "wait_s"), [("killed", 60), ("silent", 120)])
def test_a_member_too_small_for_the_batch_waits_for_others(harness, how, wait_s):
    h = narrow(harness)
    if how == "killed":
        h.kill("b")
    else:
        h.silent.add("b")
    h.wait(10.0)
    h.run_until(lambda: h.run.planning.waiting_reason)
    h.wait(10.0)
    assert h.run.membership.group.members == ("a",)
    assert (
        f"Waiting up to {wait_s} s for other agents. The devices have memory for only"
        in h.events_of("warning")[-1]["text"]
    )
    if how == "killed":
        h.connect("b")
    h.silent.clear()
    learned = h.run.progress.ledger.committed
    h.run_until(lambda: h.run.progress.ledger.committed > learned + 20)
    assert h.memberships == [("a", "b"), ("a",), ("a", "b")]
    assert h.run.planning.waiting_reason == ""


def test_if_no_other_agent_joins_the_run_fails_with_a_checkpoint(harness):
    h = narrow(harness, join_timeout_s=20.0)
    h.kill("b")
    since_s = h.now_s
    h.run_to_end()
    assert h.now_s - since_s == pytest.approx(20.0, abs=1.0)
    assert h.run.failure.startswith("The devices have memory for only")
    assert h.checkpoints[-1].meta["round"] == h.run.progress.ledger.committed


ISLANDS = 'hierarchical(8, (("a", "b"), ("c", "d")))'


def test_a_newcomer_that_makes_training_impossible_is_rejected(harness):
    h = harness(4, until=ENDLESS, strategy=ISLANDS).run_until_training()
    h.connect("e")
    _, result = h.run_until_sent(messages.Stop, to="e")
    assert "No group contains e" in result.reason
    learned = h.run.progress.ledger.committed
    h.run_until(lambda: h.run.progress.ledger.committed > learned + 20)
    assert (h.run.planning.waiting_reason, h.memberships[-1]) == ("", tuple("abcd"))
    assert h.events_of("decision")[-1]["cause"] == "e cannot take part"


def test_a_newcomer_that_is_lost_between_the_plan_and_its_group_is_planned_away(
    harness, monkeypatch
):
    h = harness(until=ENDLESS)
    h.num_train = 6400  # epochs of many blocks
    h.run_until_training()

    # The rounds in flight must end first, as they do before the first timed round.
    def drain(rounds, shares):
        return drain_rounds(h.run)

    monkeypatch.setattr(type(h.run.rounds), "prepare_plan", drain)
    h.connect("d").run_until(lambda: "d" in h.run.planning.plan.shares)
    assert "d" not in h.run.membership.group.members
    h.kill("d")
    num_committed = h.run.progress.ledger.committed
    h.run_until(lambda: h.run.progress.ledger.committed > num_committed + 100)
    assert h.events_of("decision")[-1]["cause"] == "d was lost"
    assert len(h.memberships) <= 2
