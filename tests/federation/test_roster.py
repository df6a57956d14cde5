import pytest

from coterie.federation.messages import BudgetUsed, Receipt, Train, encode
from coterie.federation.roster import MAX_EVENTS, Expected, Roster
from tests.support.federations import SmallFederation


@pytest.fixture
def asked():
    taken, roster = [], Roster(lambda event: None, {})
    roster.join("ann")
    roster.join("bob")
    roster.send({"ann": Train(round=1)}, Expected(Receipt, lambda name, _: taken.append(name)))
    return roster, roster.outbox.pop()[1], taken


def test_an_answer_counts_once_and_only_from_the_guest_that_was_asked(asked):
    roster, request, taken = asked
    for name in ("bob", "ann", "ann"):
        roster.take(name, Receipt(ticket=request.ticket))
    assert (taken, roster.num_refusals) == (["ann"], 2)


def test_a_request_is_repeated_on_a_new_connection_and_dropped_on_leaving(asked):
    roster, request, _ = asked
    roster.join("ann")
    assert list(roster.outbox) == [("ann", request)]
    roster.leave("ann", "left")
    assert not roster.awaited


def test_three_refusals_lead_to_quarantine_and_there_is_a_way_back():
    run = SmallFederation()
    run.change_answers("guest-0", lambda data: b"?" if run.state.round < 3 else data)
    assert ["guest-0" in result.guests for result in run.play(9)] == [False] * 8 + [True]
    assert [event["over"] for event in run.events("quarantine")] == [False, True]


@pytest.mark.parametrize(
    "data",
    [b"", b"\xff\n", b"[" * 9999, b" " * 99999, b'{"kind": 1}', b'{"kind": "leave", "\\u001b": 1}'],
    ids=range(6),
)
def test_nonsense_is_refused_and_does_not_fill_the_log(data):
    run = SmallFederation()
    assert not any(run.roster.read("guest-0", data) for _ in range(2 * MAX_EVENTS))
    assert 0 < len(run.events("offence")) <= MAX_EVENTS
    assert run.roster.last_refusal.isprintable()


def test_a_guest_cannot_end_a_run_by_a_budget_that_it_does_not_have():
    run = SmallFederation(quorum=5)
    run.link.answer_of = lambda name, request: encode(BudgetUsed(ticket=request.ticket))
    assert run.play() == [None]
    assert run.rounds.stop_reason() == ""
