"""Codes and pairings, through a real port on loopback and without discovery."""

import json
import os
import queue
import socket
import ssl
import string
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.machines import join_code
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.control.paired_keys import paired_key
from coterie.cluster.transport.control.port_forwarder import (
    PAIRING_SIGNATURE,
    PortForwarder,
    open_listen_socket,
)
from coterie.cluster.transport.pairing import codes, server
from coterie.cluster.transport.pairing.codes import LIFETIME_S, MAX_FAILURES, Code
from coterie.cluster.transport.pairing.exchange import (
    Challenge,
    Grant,
    Identity,
    Opening,
    Refused,
    Request,
    Session,
    request_grant,
)
from coterie.cluster.transport.pairing.inviter import Inviter
from coterie.cluster.transport.pairing.redeem import MAX_MISSES, redeem
from coterie.cluster.transport.pairing.store import PairingStore
from coterie.cluster.transport.pairing.tls import OwnKey, PinnedKeys
from coterie.cluster.transport.pairing.words import WORDS
from coterie.errors import JoinError
from coterie.machine.network.addresses import split_host_port

REQUEST = Request(machine=Identity(name="laptop"))


def new_key():
    return CoordinatorKeys.make().join_key


class Run:
    """An inviting run with a virtual clock."""

    def __init__(self, stack, store, **settings):
        self.now_s, self.told, self.store = 0.0, queue.Queue(), store
        settings = {"key": new_key(), "store": store, "clock": lambda: self.now_s, **settings}
        self.inviter = Inviter(tell=self.told.put, **settings)
        pairing = stack.enter_context(closing(server.PairingServer()))
        forwarder = PortForwarder(socket.create_server(("127.0.0.1", 0)), control_port=0)
        self.endpoint = stack.enter_context(closing(forwarder)).endpoint
        pairing.start(self.inviter, self.endpoint, lambda state, is_advertised: None)

    @property
    def code(self):
        return self.inviter.refresh().code

    def connect(self):
        return socket.create_connection(split_host_port(self.endpoint))

    def outcome(self, code, request=REQUEST):
        """Return the join key, or the reason for the refusal."""
        try:
            return redeem(code, [self.endpoint], request)[1].key
        except Refused as refusal:
            return refusal.reason


@pytest.fixture
def start_run(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "POLL_S", 0.02)
    monkeypatch.setattr("coterie.cluster.transport.pairing.redeem.RETRY_S", 0.01)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "laptop"))
    with ExitStack() as stack:
        yield lambda owner="owner", **more: Run(stack, PairingStore(tmp_path / owner), **more)


def wrong(code):
    return Code(code.number, (WORDS[WORDS.index(code.words[0]) - 1], code.words[1]))


@pytest.mark.parametrize("text", ["7 maple river", " 7 - MAPLE - River.", "07maple\u2013river"])
def test_case_and_separators_do_not_matter(text):
    assert Code.parse(text) == Code(7, ("maple", "river"))


def test_no_single_typing_error_gives_another_word():
    words, letters = set(WORDS), ["", *string.ascii_lowercase]
    assert len(words) == 256
    for w in words:
        typed = {w[:i] + x + w[i + n :] for i in range(len(w) + 1) for x in letters for n in (0, 1)}
        typed |= {w[:i] + w[i + 1] + w[i] + w[i + 2 :] for i in range(len(w) - 1)}
        assert typed & words == {w}


def test_a_machine_waits_for_a_starting_run_whose_code_does_not_expire(start_run):
    run = start_run(key=None, is_starting=True, workload="pretrained")
    code, key, workloads = run.code, new_key(), []
    run.now_s = 2 * LIFETIME_S
    assert run.code == code
    assert run.outcome(Code(code.number % 99 + 1, code.words)) == "unknown"

    def on_wait(workload):
        workloads.append(workload)
        run.inviter.admit(key)

    assert redeem(code, [run.endpoint], REQUEST, on_wait)[1].key == key.text()
    assert workloads == ["pretrained"]


def test_a_wrong_code_that_has_waited_costs_one_attempt(start_run):
    run = start_run(key=None, is_starting=True)
    with pytest.raises(Refused, match="is wrong"):
        redeem(wrong(run.code), [run.endpoint], REQUEST, lambda _: run.inviter.admit(new_key()))
    assert "attempt 1 of" in run.told.get(timeout=10)
    assert run.told.empty()


def test_a_waiting_machine_learns_that_the_run_has_ended(tmp_path, monkeypatch):
    monkeypatch.setattr("coterie.cluster.transport.pairing.redeem.RETRY_S", 0.0)
    with ExitStack() as stack:
        run = Run(stack, PairingStore(tmp_path), key=None, is_starting=True)
        with pytest.raises(Refused, match="ended before it was ready"):
            redeem(run.code, [run.endpoint], REQUEST, lambda _: stack.close())


@pytest.mark.parametrize("is_refused", [True, False])
def test_a_first_connection_may_meet_the_takeover_of_the_port(start_run, monkeypatch, is_refused):
    run = start_run()
    connect = socket.create_connection
    attempts = []

    def connect_during_takeover(*args):
        attempts.append(args)
        if len(attempts) > 3:
            return connect(*args)
        if is_refused:
            raise ConnectionRefusedError
        with socket.create_server(("127.0.0.1", 0)) as closing_listener:
            connection = connect(closing_listener.getsockname())
            closing_listener.accept()[0].close()
        return connection

    monkeypatch.setattr(socket, "create_connection", connect_during_takeover)
    assert run.outcome(run.code) == run.inviter.key.text()


@pytest.mark.parametrize(
    ("error", "num_attempts"), [(ConnectionRefusedError, MAX_MISSES), (TimeoutError, 1)]
)
def test_a_silent_address_is_not_tried_again(start_run, monkeypatch, error, num_attempts):
    run = start_run()
    attempts = []

    def fail(*args):
        attempts.append(args)
        raise error

    monkeypatch.setattr(socket, "create_connection", fail)
    assert (run.outcome(run.code), len(attempts)) == ("unreachable", num_attempts)


def test_wrong_used_and_expired_codes_are_told_apart(start_run):
    run = start_run()
    first, key = run.code, run.inviter.key.text()
    assert [run.outcome(each) for each in (wrong(first), first, first)] == ["wrong", key, "used"]
    second = run.code
    run.now_s = LIFETIME_S
    assert [run.outcome(second), run.outcome(run.code)] == ["expired", key]
    assert run.outcome(Code(0, first.words)) == "unknown"


def test_a_long_run_never_runs_out_of_numbers(start_run):
    run = start_run()
    for _ in range(300):
        run.now_s += LIFETIME_S
        assert len(run.inviter.refresh().numbers) <= codes.MAX_REMEMBERED + 1
    assert run.outcome(run.code) == run.inviter.key.text()


def test_codes_end_with_a_temporary_key(start_run):
    run = start_run(until_s=60.0)
    code, run.now_s = run.code, 60.0
    assert (run.outcome(code), run.code) == ("expired", None)


def test_one_of_several_simultaneous_machines_is_admitted(start_run):
    run = start_run()
    with ThreadPoolExecutor(3) as threads:
        outcomes = sorted(threads.map(run.outcome, [run.code] * 3))
    assert outcomes == [run.inviter.key.text(), "used", "used"]


def test_new_codes_do_not_allow_more_attempts(start_run):
    run = start_run()
    for _ in range(MAX_FAILURES):
        run.now_s += LIFETIME_S
        assert run.outcome(wrong(code := run.code)) == "wrong"
        while "failed attempt" not in run.told.get(timeout=60):
            continue
    assert (run.outcome(code), run.code) == ("locked", None)


def test_attempts_count_from_their_start_even_if_they_are_abandoned(start_run):
    run, refusals = start_run(), []
    code = run.code
    with ExitStack() as stack:
        for _ in range(MAX_FAILURES + 1):
            session = Session(stack.enter_context(run.connect()), is_run=False)
            session.send(Opening(number=code.number, element=session.start("guess")))
            refusals.append(session.receive(Challenge).refusal)
    assert refusals == [""] * MAX_FAILURES + ["busy"]
    assert all("failed attempt" in run.told.get(timeout=60) for _ in range(MAX_FAILURES))
    assert run.outcome(code) == "locked"


def test_other_traffic_uses_no_attempt(start_run):
    run = start_run()
    for data in [b"", b"GET /", PAIRING_SIGNATURE, PAIRING_SIGNATURE + b"\0\2[]"] * MAX_FAILURES:
        with run.connect() as connection, suppress(OSError):  # The run may reset the connection.
            connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
            assert connection.recv(1) == b""
    assert run.told.empty()
    assert run.outcome(run.code) == run.inviter.key.text()


def test_two_runs_may_draw_the_same_number(start_run, monkeypatch):
    words = iter(WORDS)
    monkeypatch.setattr(Code, "draw", lambda taken: Code(7 + len(taken), (next(words), "river")))
    runs = [start_run(), start_run()]
    endpoint, grant = redeem(runs[1].code, [run.endpoint for run in runs], REQUEST)
    assert (endpoint, grant.key) == (runs[1].endpoint, runs[1].inviter.key.text())


def test_a_key_from_a_run_without_the_password_is_not_accepted():
    def respond():
        with listener.accept()[0] as connection:
            session = Session(connection, is_run=True)
            session.send(Challenge(element=session.start("7-maple-tiger")))
            keys = session.finish(session.receive(Opening).element)
            with suppress(OSError), closing(session):
                session.secure(keys)
                session.send(Grant(key=new_key().text()))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=respond, daemon=True).start()
        with pytest.raises(Refused, match="is wrong"):
            redeem(Code.parse("7-maple-river"), [f"127.0.0.1:{listener.getsockname()[1]}"], REQUEST)


def test_a_run_that_does_not_invite_says_so(monkeypatch):
    monkeypatch.setattr("coterie.cluster.transport.pairing.redeem.RETRY_S", 0.0)
    with (
        closing(PortForwarder(open_listen_socket("127.0.0.1:0"), 0)) as forwarder,
        pytest.raises(Refused, match="start the run with --invite"),
    ):
        redeem(Code.draw(), [forwarder.endpoint], REQUEST)


def test_each_guest_key_is_sent_once_and_guests_cannot_stay(start_run):
    keys = {name: new_key() for name in ("ann", "bob", "eve")}
    run = start_run(key=None, guest_keys=dict(keys))
    assert run.outcome(run.code, REQUEST.model_copy(update={"certificate": "00"})) == "guests"
    assert run.outcome(run.code) == keys["ann"].text()
    for_bob = run.code
    run.inviter.skip_guest("bob")
    assert [run.outcome(for_bob), run.outcome(run.code)] == ["used", keys["eve"].text()]
    assert run.code is None


def test_only_the_same_machine_can_use_its_code_again(start_run, monkeypatch, tmp_path):
    run = start_run()
    arguments = (str(run.code), run.endpoint, "laptop", False)
    assert {join_code.obtain_key(*arguments).key for _ in range(2)} == {run.inviter.key.text()}
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "other"))
    with pytest.raises(JoinError, match="already been used"):
        join_code.obtain_key(*arguments)


def test_pairing_again_replaces_the_permissions_and_secrets_stay_private(start_run, tmp_path):
    run = start_run()
    for arguments in (["--accept-code"], ["--threads=1"]):
        join_code.pair(str(run.code), run.endpoint, "laptop", False, arguments)
    (owner,), (agent,) = PairingStore().pairings(), run.store.pairings()
    assert (owner.id, owner.arguments) == (agent.id, ["--threads=1"])
    assert owner.keys.peer_certificate == agent.keys.own.certificate
    assert owner.keys.own.secret not in agent.model_dump_json()
    assert {p.stat().st_mode & 0o777 for p in tmp_path.rglob("*") if p.is_file()} == {0o600}
    for options in ([], ["--json"], ["--revoke", owner.id]):
        output = CliRunner().invoke(app, ["pairings", *options]).output
        assert owner.id in output
        assert owner.keys.own.secret not in output
    assert PairingStore().pairings() == []


def test_a_paired_machine_never_gets_the_runs_own_key(start_run):
    run = start_run()
    certificate = OwnKey.make(is_run=False).certificate
    given = run.outcome(run.code, REQUEST.model_copy(update={"certificate": certificate}))
    assert given == paired_key(run.inviter.key, *run.store.pairings()).text()
    assert given != run.inviter.key.text()


def store_as_0_8(store, role, name, **fields):
    pairing = {"id": "0a0b", "secret": "ab" * 32, "peer": {"name": name, "machine_id": "cd" * 32}}
    store.folder.mkdir(parents=True, exist_ok=True)
    path = store.folder / f"{role}-{name}-{'cd' * 16}.pairing"
    path.write_text(json.dumps({**pairing, "role": role, **fields}))
    return path


@pytest.mark.parametrize("has_memory_files", [True, False])
def test_pairings_of_0_8_become_pinned_keys(start_run, monkeypatch, has_memory_files):
    if not has_memory_files:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    run, store = start_run(), PairingStore()
    paths = [
        store_as_0_8(run.store, "agent", "laptop"),
        store_as_0_8(store, "owner", "desk", endpoint="desk:7391", arguments=["--accept-code"]),
    ]
    for _ in range(2):
        (owner,) = store.pairings()
        grant = request_grant(run.endpoint, (owner.id, owner.keys), REQUEST)
        key = paired_key(run.inviter.key, *run.store.pairings())
        assert (grant.key, owner.arguments) == (key.text(), ["--accept-code"])
    assert not any("ab" * 32 in path.read_text() for path in paths)
    store.add(owner.model_copy(update={"arguments": []}))
    assert [each.arguments for each in store.pairings()] == [[]]


def test_the_runs_certificate_alone_admits_nobody(start_run):
    run = start_run()
    join_code.pair(str(run.code), run.endpoint, "laptop", False, [])
    (owner,) = PairingStore().pairings()
    other = PinnedKeys(own=OwnKey.make(False), peer_certificate=owner.keys.peer_certificate)
    with pytest.raises(Refused):
        request_grant(run.endpoint, (owner.id, other), REQUEST)
    with closing(Session(run.connect(), is_run=False)) as session:
        session.send(Opening(pairing_id=owner.id))
        session.receive(Challenge)
        session.secure(owner.keys)
        assert isinstance(session._connection, ssl.SSLSocket)
        assert session._connection.version() == "TLSv1.3"


def test_a_pairing_follows_the_key_of_a_machine_and_not_its_name(start_run, monkeypatch):
    run = start_run()
    for key_id, name in [("01", "pi"), ("02", "pi"), ("01", "renamed")]:  # with one home folder
        monkeypatch.setattr(
            "coterie.cluster.transport.pairing.store.machine_id", lambda k=key_id: k
        )
        join_code.pair(str(run.code), run.endpoint, name, False, [])
    peers = {each.peer.key_id: each.peer.name for each in run.store.pairings()}
    assert (peers, len(run.store.pairings())) == ({"01": "renamed", "02": "pi"}, 2)


def test_another_version_uses_no_attempt_and_is_reported(start_run):
    run = start_run()
    with closing(Session(run.connect(), is_run=False)) as session:
        session.send(Opening(protocol=99, number=run.code.number))
        assert session.receive(Challenge).refusal == "version"
    assert "another version" in run.told.get(timeout=60)
    assert run.told.empty()
