"""Real connections on this machine; guests are threads, and learn nothing."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from coterie.cluster.transport.control.channel import check_join_key
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.errors import JoinError
from coterie.federation import networked
from coterie.federation.connection import FederationConnection
from coterie.federation.messages import Receipt, Train
from coterie.federation.networked import load_or_make_guest_keys
from coterie.federation.roster import Expected, Roster, Wait
from coterie.federation.terms import Terms
from tests.support.federations import small_job

TERMS = Terms.of(small_job({"guests": 2}))


class Host:
    def __init__(self, folder, stack):
        self.folder, self.stack, self.roster = folder, stack, Roster(lambda *_, **__: None, {})
        self.threads = stack.enter_context(ThreadPoolExecutor())
        self.link = networked.NetworkLink(TERMS, ["ann", "bob"], "127.0.0.1:0")
        self.endpoint = self.link.open(folder, {})["endpoint"]
        stack.callback(self.link.close, is_over=True)
        self.key = JoinKey.read(folder / "bob.guest.key")

    def connect(self, key=None):
        return self.stack.enter_context(
            closing(FederationConnection(self.endpoint, key or self.key, len))
        )

    def until(self, is_over):
        self.link.wait(self.roster, Wait(is_over, 60, tuple), bool)
        assert is_over()

    def result_of(self, call):
        future = self.threads.submit(call)
        self.until(future.done)
        return future.result()

    def joined(self, terms=TERMS):
        guest = self.connect()
        budget_id = self.link.state(self.roster)["budget_id"]
        offered = TERMS.model_copy(update={"budget_id": budget_id})
        assert self.result_of(guest.ask_terms) == ("bob", offered)
        guest.join(terms)
        return guest


@pytest.fixture
def host(tmp_path):
    with ExitStack() as stack:
        yield Host(tmp_path, stack)
    assert list(tmp_path.iterdir()) == []


def test_a_run_keeps_its_budget_id_when_its_keys_change(tmp_path):
    def finish(saved):
        link = networked.NetworkLink(TERMS, ["ann"], "127.0.0.1:0")
        link.open(tmp_path, saved)
        state = link.state(Roster(print, {}))
        link.close(is_over=True)
        return state

    first = finish({})
    assert finish(first)["budget_id"] == first["budget_id"] != finish({})["budget_id"]
    assert finish({"port": 0})["budget_id"] == ""


def test_long_messages_arrive_whole_and_too_long_ones_are_refused(host):
    guest, payload, taken = host.joined(), bytes(range(256)) * 4000, []
    host.until(lambda: host.roster.present)
    expected = Expected(Receipt, lambda name, answer: taken.append(answer.payload))
    host.roster.send({"bob": Train(round=1, payload=payload)}, expected)
    request = host.result_of(guest.receive)
    for num in (1, 9):
        guest.send(Receipt(ticket=request.ticket, payload=request.payload * num))
    host.until(lambda: host.roster.last_refusal.startswith("bob: length"))
    assert taken == [payload]


def test_a_key_is_one_guest(host):
    first, _ = host.joined(), host.joined()
    with pytest.raises(JoinError, match="another process has joined"):
        host.result_of(first.receive)
    assert host.roster.present == {"bob"}


def test_other_keys_are_refused(host):
    for key in (JoinKey.for_same_server(host.key), CoordinatorKeys.make().join_key):
        with pytest.raises(JoinError, match="refused this key"):
            host.connect(key).ask_terms()


def test_consent_to_other_terms_does_not_count(host):
    guest = host.joined(Terms.of(small_job({"guests": 2, "share_scores": False})))
    with pytest.raises(JoinError, match="terms have changed"):
        host.result_of(guest.receive)
    assert not host.roster.present


def test_a_silent_guest_is_lost_and_returns_with_its_next_sign_of_life(host, monkeypatch):
    host.joined()
    host.until(lambda: host.roster.present)
    monkeypatch.setattr(networked, "SILENT_S", -1.0)
    host.until(lambda: not host.roster.present)
    monkeypatch.undo()
    host.until(lambda: host.roster.present)


def test_an_agent_is_told_to_bring_data(host):
    with pytest.raises(JoinError, match="Add --data"):
        host.result_of(lambda: check_join_key(host.endpoint, host.key, "pi", 60))


def test_guests_are_added_removed_and_given_new_keys_while_others_keep_theirs(tmp_path):
    secret, before = load_or_make_guest_keys(tmp_path, ["ann", "bob", "cy"])
    (tmp_path / "bob.guest.key").unlink()
    same_secret, after = load_or_make_guest_keys(tmp_path, ["ann", "bob", "di"])
    assert (same_secret, after["ann"]) == (secret, before["ann"])
    assert after.keys() == {"ann", "bob", "di"}
    assert len({*before.values(), *after.values()}) == 5
    assert {path.stat().st_mode & 0o077 for path in tmp_path.iterdir()} == {0}
