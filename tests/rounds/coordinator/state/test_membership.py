"""The transport follows from which agents can connect to each other."""

from __future__ import annotations

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.coordinator import restore_run
from coterie.rounds.coordinator.protocols.choice import make_rounds
from coterie.rounds.coordinator.state import membership
from coterie.rounds.coordinator.state.run_state import Run
from coterie.sync.parser import parse

ENDLESS = {"epochs": 1e4}
APART = frozenset("ab")


def cut(harness, *pairs, **options):
    """Agents of which some pairs cannot connect."""
    h = harness(**{"strategy": "auto", **options})
    h.unreachable_pairs = {frozenset(pair) for pair in pairs}
    return h


def with_server(h, pid=7):
    """Runs until the server is needed, which then connects."""
    h.run_until(lambda: h.run.membership.server.is_used)
    h.send(messages.SERVER, h.server_hello(pid))
    return h


def test_no_server_is_needed_where_all_agents_can_connect(harness):
    h = harness(strategy="auto").run_until_training()
    assert not h.run.membership.server.is_used
    assert h.run.membership.group.server_address == ""
    assert h.run.world.cut_off == ()
    assert not h.events_of("reach")


def test_two_agents_that_cannot_connect_need_a_server(harness):
    h = with_server(cut(harness, "ab").connect())
    h.run_until_sent(messages.Block)
    assert h.run.membership.group.server_address == "there:7"
    assert h.run.world.cut_off == (("a", "b"),)
    assert h.run.planning.strategy.exchange.transport == "server"
    (decision,) = h.events_of("decision")
    reason = (
        "The agents use a parameter server, because some cannot connect to each other (a and b)."
    )
    assert reason in decision["reasons"]
    assert [e["silent"] for e in h.events_of("reach")] == [["a"]]
    h.run_to_end()
    assert h.run.failure == ""
    assert h.times_trained() == {epoch: {1} for epoch in range(3)}


def test_a_connection_that_fails_in_both_directions_needs_a_server(harness):
    h = cut(harness)
    h.connect()
    h.run.membership.dial_results["b", "a"] = False
    assert h.run.membership.unreachable_pairs("abc") == ()
    h.run.membership.dial_results["a", "b"] = False
    assert h.run.membership.unreachable_pairs("abc") == (("a", "b"),)
    assert h.run.membership.unreachable_pairs("bc") == ()


def test_agents_of_one_machine_do_not_test_their_connection(harness):
    h = harness(strategy="auto")
    for name in "abc":
        h.send_hello(name, "here:1")
        h.send(name, h.task_ready())
    h.run_until_sent(messages.Block)
    assert not h.messages_of(messages.ProbeHosts)


def test_machines_with_one_address_are_distinguished_by_id(harness):
    h = harness(strategy="auto")
    for name in "abc":
        hello = h.hello(name, "192.168.1.5:1").model_copy(update={"machine_id": f"boot-{name}"})
        h.alive.add(name)
        h.committed_rounds[name] = h.reported_rounds[name] = h.last_valid_rounds[name] = 0
        h.send(name, hello)
        h.send(name, h.task_ready())
    _, order = h.run_until_sent(messages.ProbeHosts, to="a")
    assert order.endpoints.keys() == {"192.168.1.5/boot-b", "192.168.1.5/boot-c"}


def test_connection_results_count_for_present_machines_only(harness):
    h = cut(harness, until=ENDLESS).connect()
    h.run_until_sent(messages.Block)
    known = dict(h.run.membership.dial_results)
    h.send(messages.SERVER, messages.HostReachability(hosts={"a": False}))
    h.send("b", messages.HostReachability(hosts={f"made-up-{n}": False for n in range(9)}))
    assert h.run.membership.dial_results == known
    assert not h.run.is_done


def test_of_many_machines_each_connects_to_the_first_and_its_neighbours():
    few, many = "abc", [f"{n:03}" for n in range(membership.MAX_FULL_MESH + 1)]
    assert len(set(membership.pairs_to_dial(few))) == 6
    tries = set(membership.pairs_to_dial(many))
    assert ("003", "004") in tries
    assert ("000", "020") in tries
    assert ("020", "000") in tries
    assert ("003", "005") not in tries


def test_a_requested_peer_to_peer_strategy_fails_before_the_start(harness):
    h = cut(harness, "ab", strategy="local-sgd(4)").connect()
    h.run_to_end()
    assert h.run.failure == (
        "a and b cannot connect to each other, which chain(Every(4), Reduce(), Outer(1.0)) "
        "needs. Use `strategy: auto`, or a strategy with a parameter "
        "server."
    )


def test_a_newcomer_that_cannot_follow_the_requested_strategy_is_set_aside(harness):
    h = cut(harness, "bd", strategy="all-reduce", until=ENDLESS).run_until_training()
    h.connect("d")
    _, notice = h.run_until_sent(messages.SetAside, to="d")
    assert "b and d cannot connect" in notice.reason
    h.run_until(lambda: len(h.messages_of(messages.SetAside)) == 2)
    assert h.messages_of(messages.SetAside)[-1].retry_s > 1.9 * notice.retry_s
    assert h.memberships == [("a", "b", "c")]
    h.unreachable_pairs.clear()
    h.run_until_sent(messages.Block, to="d")


def test_an_unreachable_newcomer_needs_the_server(harness):
    h = cut(harness, "bd", until=ENDLESS).run_until_training()
    assert h.run.membership.group.server_address == ""
    h.connect("d")
    with_server(h)
    h.run_until_sent(messages.Block, to="d")
    assert h.run.membership.group.server_address == "there:7"
    assert h.run.progress.ledger.committed
    assert h.events_of("decision")[-1]["cause"] == "d joined"
    assert h.run.failure == ""


def test_without_that_newcomer_the_server_is_not_used(harness):
    h = with_server(cut(harness, "ab", until=ENDLESS).connect())
    h.run_until_sent(messages.Block, to="c")
    h.kill("b")
    h.run_until(
        lambda: (
            h.run.membership.group.version > 1
            and h.run.membership.group.server_address == ""
            and h.run.progress.ledger.committed > 9
        )
    )
    assert h.run.planning.strategy.exchange.transport == "peer-to-peer"
    assert set(h.memberships[-1]) <= {"a", "c"}
    assert h.run.failure == ""


def test_a_loss_while_agents_connect_is_not_awaited(harness):
    h = cut(harness).connect()
    h.run_until_sent(messages.ProbeHosts)
    h.silent.add("b")
    h.run_until(lambda: len(h.run.membership.dial_results) == 4)
    h.kill("b")
    h.run_until_sent(messages.Block)
    assert h.memberships == [("a", "c")]


def test_losing_an_unused_server_aborts_nothing(harness):
    h = with_server(cut(harness, "ab", until=ENDLESS).connect())
    h.run_until_sent(messages.Block, to="c")
    h.kill("b")
    h.run_until(lambda: not h.run.membership.server.is_used and not h.run.membership.is_aborted)
    h.kill(messages.SERVER)
    assert not h.run.membership.is_aborted
    assert h.run.membership.server.hello is None


def test_a_restored_run_knows_its_transport(harness):
    h = with_server(cut(harness, "ab", until=ENDLESS).connect())
    h.run_until_sent(messages.Block, to="c")
    after = Run(h.run.job, 3, make_rounds)
    restore_run(after, h.events)
    assert after.membership.server.is_used
    assert after.membership.dial_results[("a", "b")] is False
    assert parse(h.events_of("decision")[-1]["chosen"]["strategy"]).exchange.transport == "server"
