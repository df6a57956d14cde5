"""Connects peers over loopback addresses, also as if they were behind NAT."""

import socket
import time

from coterie.cluster.transport.data import peer_link
from coterie.cluster.transport.data.peer_channel import PeerChannel
from coterie.cluster.transport.data.peer_contacts import Contact
from coterie.cluster.transport.data.peer_links import PeerLinks

DEADLINE_S = 60.0  # bounds a test that hangs


def until(condition):
    deadline_s = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.002)


def group(name, *members):
    contacts = {f"peer {rank}": links.contact for rank, links in enumerate(members)}
    return [PeerChannel(links, name, contacts, f"peer {i}") for i, links in enumerate(members)]


def deliver(sender, receiver, data=b"update"):
    sender.send(receiver.rank, memoryview(data))
    return bytes(receiver.receive(sender.rank).result(DEADLINE_S))


def at_port(links, bound):
    return Contact.parse(links.contact)._replace(port=bound.getsockname()[1]).text()


def behind_nat(links, stack):
    """Return a contact with the right key, at a port that refuses connections."""
    bound = stack.enter_context(socket.socket())
    bound.bind((Contact.parse(links.contact).host, 0))
    return at_port(links, bound)


class Gate:
    """Holds back all messages, so that a test can count the network delays that it lets pass."""

    def __init__(self, monkeypatch):
        self._held, self._dispatch = [], PeerLinks._dispatch
        # Python can crash if undoing a patch frees a method that another thread is calling.
        self._hold = lambda *message: self._held.append(message)
        monkeypatch.setattr(PeerLinks, "_dispatch", self._hold)

    def pass_one_delay(self, payload_bytes):
        """Deliver what has been sent, once that is this much, but nothing that it causes."""
        until(lambda: sum(map(self._size, self._held[:])) >= payload_bytes)
        messages = self._held[:]
        del self._held[: len(messages)]
        for message in messages:
            message[0].locked(lambda each=message: self._dispatch(*each))

    @staticmethod
    def _size(message):
        return sum(map(len, message[2])) - peer_link.HEAD.size


def connect_all(members):
    for links in members:
        links.introduce(each.contact for each in members)
    echoes = [a.echo(b.contact, 0) for a in members for b in members if a is not b]
    for echo in echoes:
        echo.result(DEADLINE_S)
