"""Links between peers, for whose machines loopback addresses stand. Nothing here needs torch."""

import os
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, suppress

import psutil
import pytest

from coterie.cluster.transport.data import peer_link, peer_socket, peer_streams
from coterie.cluster.transport.data.peer_channel import DIRECT, PeerChannel
from coterie.cluster.transport.data.peer_contacts import Contact, key_of
from coterie.cluster.transport.data.peer_links import PeerLinks
from coterie.cluster.transport.data.peer_streams import PeerLost, PeerSilent
from coterie.machine.network import local_sockets
from tests.support.peer_links import (
    DEADLINE_S,
    Gate,
    at_port,
    behind_nat,
    connect_all,
    deliver,
    group,
    until,
)

SECRET = b"a private gradient" * 3000


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def make(stack, monkeypatch):
    monkeypatch.setattr(peer_link, "LEADER_DELAY_S", 0.0)  # Both sides then dial at once.

    def make(*hosts, **options):
        made = [PeerLinks(f"127.0.0.{host}", **options) for host in hosts]
        for links in made:
            stack.callback(links.close, delivers=False)
        return made

    return make


class Tap:
    """Forwards connections to a peer and records their bytes. It can change one of them."""

    def __init__(self, links):
        self._target = Contact.parse(links.contact)[:2]
        self._listener = socket.create_server((self._target[0], 0))
        self.contact, self.seen, self.corrupts = at_port(links, self._listener), [], False
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                ends = self._listener.accept()[0], socket.create_connection(self._target)
                for pair in (ends, ends[::-1]):
                    threading.Thread(target=self._copy, args=pair, daemon=True).start()

    def _copy(self, source, target):
        with suppress(OSError), source:
            while data := bytearray(source.recv(1 << 16)):
                if self.corrupts and len(data) > 1000:
                    data[500], self.corrupts = data[500] ^ 1, False
                self.seen.append(bytes(data))
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


def tapped(ann, bob, stack):
    tap = stack.enter_context(closing(Tap(bob)))
    contacts = {"ann": behind_nat(ann, stack), "bob": tap.contact}
    return tap, lambda name: (
        PeerChannel(ann, name, contacts, "ann"),
        PeerChannel(bob, name, contacts, "bob"),
    )


@pytest.mark.parametrize("encrypts", [True, False])
def test_traffic_is_encrypted_unless_that_is_turned_off(make, stack, encrypts):
    tap, open_group = tapped(*make(1, 2, encrypts=encrypts), stack)
    first, second = open_group("1")
    assert deliver(first, second, SECRET) == deliver(second, first, SECRET) == SECRET
    assert (SECRET[:18] in b"".join(tap.seen)) != encrypts


@pytest.mark.parametrize("obstacle", ["another machine", "an open folder"])
def test_equal_addresses_do_not_turn_encryption_off(make, stack, monkeypatch, tmp_path, obstacle):
    if obstacle == "another machine":
        monkeypatch.setattr(peer_socket, "is_listening", lambda path: False)
    else:
        (folder := tmp_path / "open").mkdir(mode=0o755)
        assert not local_sockets._make_private(folder)
        monkeypatch.setattr(local_sockets, "_make_private", lambda folder: False)
    tap, open_group = tapped(*make(1, 1), stack)
    assert deliver(*open_group("1"), SECRET) == SECRET
    assert len(seen := b"".join(tap.seen)) > len(SECRET)
    assert SECRET[:18] not in seen


def test_processes_of_one_machine_use_a_socket_file(make, stack):
    ann, bob = make(1, 1)
    tap, open_group = tapped(ann, bob, stack)
    assert deliver(*open_group("1"), SECRET) == SECRET
    assert not tap.seen
    ann.close()
    assert not local_sockets.local_path(Contact.parse(ann.contact).key).exists()


def test_only_the_socket_files_of_dead_processes_are_removed(make):
    alive = local_sockets.local_path(Contact.parse(make(1)[0].contact).key)
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind(str(dead := local_sockets.local_path(os.urandom(32))))
    for path in (alive, dead):
        os.utime(path, (0, 0))
    make(1)
    assert (alive.exists(), dead.exists()) == (True, False)


def test_a_changed_byte_ends_the_group_and_the_link_connects_again(make, stack):
    tap, open_group = tapped(*make(1, 2), stack)
    first, second = open_group("1")
    deliver(first, second)
    tap.corrupts = True
    with pytest.raises(PeerLost, match="ann has"):
        deliver(first, second, SECRET)
    assert first.receive(1).exception(DEADLINE_S)
    assert deliver(*open_group("2"), SECRET) == SECRET


@pytest.mark.parametrize("hosts", [(1, 1), (1, 2)])
@pytest.mark.parametrize("encrypts", [True, False])
def test_a_peer_is_admitted_only_once_it_has_been_introduced(make, hosts, encrypts):
    ann, bob, cy = make(*hosts, hosts[1], encrypts=encrypts)
    posts = []
    ann.on_post = lambda key, buffers: posts.append((key, [*map(bytes, buffers)]))
    early = bob.post(ann.contact, [b"odd", b"", SECRET])
    deliver(*group("others", ann, cy))
    assert not posts
    assert not early.done()
    ann.introduce([bob.contact])
    early.result(DEADLINE_S)
    assert posts == [(key_of(bob.contact), [b"odd", b"", SECRET])]


@pytest.mark.parametrize("encrypts", [True, False])
def test_a_peer_cannot_use_another_peers_key(make, stack, monkeypatch, encrypts):
    monkeypatch.setattr(peer_link, "ANSWERED_CONNECT_S", 0.5)
    monkeypatch.setattr(peer_link, "CONNECT_S", 0.5)
    ann, bob, cy = make(1, 2, 3, encrypts=encrypts, silence_floor_s=0.0)
    ann.introduce([behind_nat(bob, stack)])
    cy._socket._key = Contact.parse(bob.contact).key
    cy._socket.contact = Contact.parse(bob.contact)
    assert isinstance(cy.echo(ann.contact, 0).exception(DEADLINE_S), PeerSilent)


@pytest.mark.parametrize("leader_is_hidden", [True, False])
def test_one_side_can_be_behind_nat(make, stack, leader_is_hidden):
    hidden, other = sorted(
        make(1, 2), key=lambda x: key_of(x.contact), reverse=not leader_is_hidden
    )
    hidden.introduce([other.contact])
    other.introduce([contact := behind_nat(hidden, stack)])
    assert len(other.echo(contact, 5).result(DEADLINE_S)) == 5


def test_the_error_names_a_peer_that_cannot_be_reached(make, stack, monkeypatch):
    monkeypatch.setattr(peer_link, "CONNECT_S", 0.1)
    ann, bob = make(1, 2, silence_floor_s=0.0)
    channel = PeerChannel(ann, "1", {"ann": ann.contact, "bob": behind_nat(bob, stack)}, "ann")
    with pytest.raises(PeerSilent, match="bob cannot be reached") as caught:
        channel.receive(1).result(DEADLINE_S)
    assert caught.value.peer == "bob"


@pytest.mark.parametrize("hosts", [(1, 1), (1, 2)])
@pytest.mark.parametrize("leader_leaves", [True, False])
def test_the_end_of_a_peer_ends_waits_after_its_last_message(make, hosts, leader_leaves):
    members = sorted(make(*hosts), key=lambda x: key_of(x.contact), reverse=not leader_leaves)
    first, second = group("1", *members)
    first.send(1, memoryview(SECRET)).result(DEADLINE_S)
    members[0].close()
    with pytest.raises(PeerLost, match="peer 0 has closed its connection"):
        second.receive(0, None, DIRECT).result(DEADLINE_S)
    assert second.receive(0).result(0) == SECRET


def test_messages_of_an_abandoned_group_never_reach_a_later_one(make):
    members = make(1, 2)
    first, second = group("1", *members)
    deliver(first, second)
    abandoned = second.receive(0, target := memoryview(bytearray(3)))
    second.close()
    first.send(1, memoryview(b"old"))
    assert deliver(*group("2", *members), b"new") == b"new"
    assert (type(abandoned.exception(0)), target) == (PeerLost, bytes(3))
    with pytest.raises(PeerLost):
        deliver(*group("1", *members))


def test_a_group_that_ends_without_a_connection_ends_on_the_other_side_too(make):
    ann, bob = make(1, 2)
    contacts = {"ann": ann.contact, "bob": bob.contact}
    PeerChannel(ann, "1", contacts, "ann").close()
    with pytest.raises(PeerLost, match="ann has left the group"):
        PeerChannel(bob, "1", contacts, "bob").receive(0).result(DEADLINE_S)


@pytest.mark.parametrize("leader_moves", [True, False])
def test_a_link_follows_a_peer_to_its_new_address(make, leader_moves):
    mover, other = sorted(make(1, 2), key=lambda x: key_of(x.contact), reverse=not leader_moves)
    first, second = group("1", mover, other)
    deliver(first, second)
    before, waiting = mover.contact, second.receive(0)
    mover.move("127.0.0.3")
    assert isinstance(waiting.exception(DEADLINE_S), PeerLost)
    assert mover.contact.startswith("127.0.0.3:")
    assert key_of(mover.contact) == key_of(before)
    mover.echo(other.contact, 0).result(DEADLINE_S)
    assert deliver(*group("2", mover, other)) == b"update"


def test_a_late_greeting_of_an_abandoned_dial_is_not_chosen(make, monkeypatch):
    leader, follower = sorted(make(1, 2), key=lambda links: key_of(links.contact))
    dispatch, late = PeerLinks._dispatch, []

    def delay_the_first_greeting(links, route, frames):
        if links is leader and not late and route not in links._board.routes:
            late.append((route, frames))
        else:
            dispatch(links, route, frames)

    monkeypatch.setattr(PeerLinks, "_dispatch", delay_the_first_greeting)
    monkeypatch.setattr(peer_link, "GREET_S", DEADLINE_S)
    leader.introduce([follower.contact])
    (link,) = leader._links.values()
    leader.locked(lambda: (link._stop_dialing(), link._plan_dial(DEADLINE_S)))
    follower.introduce([leader.contact])
    until(lambda: late)
    leader.locked(link.replace_connection)
    leader.echo(follower.contact, 0).result(DEADLINE_S)

    def reconnect_and_greet():
        link.replace_connection()
        dispatch(leader, *late[0])
        return link.connection

    assert leader.locked(reconnect_and_greet) is None
    leader.echo(follower.contact, 0).result(DEADLINE_S)


def test_a_follower_that_has_missed_a_choice_is_accepted(make, stack):
    leader, follower = sorted(make(1, 2), key=lambda links: key_of(links.contact))
    leader.introduce([unreachable := behind_nat(follower, stack)])
    (link,) = leader._links.values()
    link._choice = 3
    follower.introduce([leader.contact])
    assert leader.echo(unreachable, 4).result(DEADLINE_S) == bytes(4)


def test_a_receiver_that_is_computing_holds_one_window(make, monkeypatch):
    monkeypatch.setattr(peer_streams, "MAX_WINDOW_BYTES", window_bytes := 1 << 20)
    ann, bob = make(1, 2)
    first, second = group("1", ann, bob)
    sending = first.send(1, memoryview(data := os.urandom(8 * window_bytes)))
    until(lambda: bob.moved_bytes > 0.9 * window_bytes)
    first.send(1, memoryview(b"passes"), DIRECT)
    assert second.receive(0, None, DIRECT).result(DEADLINE_S) == b"passes"
    assert not sending.done()
    assert bob.moved_bytes <= window_bytes + peer_socket.MAX_CHUNK_BYTES
    assert second.receive(0, len(data)).result(DEADLINE_S) == data


@pytest.mark.parametrize("size", [8, pytest.param(64, marks=pytest.mark.slow)])
def test_a_new_group_has_met_after_half_a_round_trip(make, monkeypatch, size):
    monkeypatch.setattr(peer_link, "LEADER_DELAY_S", DEADLINE_S)
    # The large group shares a machine, which spares this process the pings of 2,016 links.
    connect_all(members := make(*(range(1, size + 1) if size <= 8 else [1] * size)))
    num_descriptors, gate, receives = psutil.Process().num_fds(), Gate(monkeypatch), []
    for channel in group("again", *members):
        for peer in set(range(size)) - {channel.rank}:
            channel.send(peer, memoryview(b"!"))
            receives.append(channel.receive(peer))
    gate.pass_one_delay(len(receives))
    assert all(each.result(0) == b"!" for each in receives)
    assert psutil.Process().num_fds() <= num_descriptors


LIMITED_PEER = """
import resource, sys, psutil
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
from coterie.cluster.transport.data.peer_channel import PeerChannel
from coterie.cluster.transport.data.peer_links import PeerLinks
links, process = PeerLinks("127.0.0.2"), psutil.Process()
before = process.num_fds(), process.num_threads()
print(links.contact, flush=True)
contacts = input().split()
channel = PeerChannel(links, "all", {each: each for each in contacts}, links.contact)
channel.wait([links.echo(each, 1000) for each in contacts[1:]])
print(process.num_fds() - before[0], process.num_threads() - before[1], flush=True)
links.close(delivers=False)
"""


@pytest.mark.processes
@pytest.mark.parametrize("size", [16, pytest.param(256, marks=pytest.mark.slow)])
def test_a_peer_needs_one_descriptor_for_each_other_peer_and_no_thread(make, stack, size):
    others = make(*[1] * (size - 1))
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    process = stack.enter_context(subprocess.Popen([sys.executable, "-c", LIMITED_PEER], **pipes))
    stack.callback(process.kill)
    contact = process.stdout.readline().strip()
    for links in others:
        links.introduce([contact])
    output = process.communicate(" ".join([contact, *(x.contact for x in others)]), DEADLINE_S)[0]
    num_descriptors, num_threads = map(int, output.split())
    assert num_descriptors < 2 * size, "A second connection may still be closing."
    assert num_threads == 0
