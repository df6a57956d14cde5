"""The members of a large group pass on its lists, and cannot change them."""

from contextlib import ExitStack, closing

from coterie.cluster.transport.control.channel import ControlClient, ControlServer
from coterie.cluster.transport.control.group_changes import (
    GroupReceiver,
    digest_of_lists,
    encode_lists,
    without_lists,
)
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.control.messages import Introduction, Membership
from coterie.launch.processes.agent_presence import AgentPresence
from coterie.rounds.agents.runtime.executor import AgentTransports

DEADLINE_S = 20.0
GROUP = Membership(version=3, members=("a", "b", "c"), contacts=("a:1#a", "b:1#b", "c:1#c"))
LISTS = encode_lists(GROUP)
BRIEF = without_lists(GROUP, digest_of_lists(LISTS)).model_copy(update={"children": ("c",)})


def receiver():
    posted = []
    return GroupReceiver(lambda contact, lists: posted.append((contact, lists))), posted


def test_the_lists_may_arrive_before_or_after_the_announcement():
    early, posted_early = receiver()
    assert [early.receive_lists(LISTS), early.receive(BRIEF)] == [None, GROUP]
    late, posted_late = receiver()
    assert [late.receive(BRIEF), late.receive_lists(LISTS)] == [None, GROUP]
    assert posted_early == posted_late == [("c:1#c", LISTS)]


def test_changed_lists_are_neither_used_nor_passed_on():
    groups, posted = receiver()
    groups.receive(BRIEF)
    assert groups.receive_lists(LISTS.replace(b"#c", b"#x")) is None
    assert groups.receive_lists(b"no JSON") is None
    assert not posted
    assert groups.receive_lists(LISTS) == GROUP


def test_a_repetition_replaces_the_lists_and_is_passed_on_once():
    groups, posted = receiver()
    groups.receive(BRIEF)
    assert groups.receive(GROUP) == GROUP
    assert [groups.receive_lists(LISTS), groups.receive(GROUP)] == [None, None]
    assert posted == [("c:1#c", LISTS)]


def test_late_lists_do_not_bring_back_an_older_group():
    groups, _ = receiver()
    groups.receive(BRIEF)
    newer = Membership(version=4, members=("b",), at_once=True)
    assert [groups.receive(newer), groups.receive_lists(LISTS)] == [newer, None]


def test_the_lists_travel_over_the_links_between_agents():
    keys = CoordinatorKeys.make()
    with ExitStack() as stack:
        server = stack.enter_context(closing(ControlServer("127.0.0.1:0", keys)))
        clients = []
        contacts = []
        for name in GROUP.members:
            client = ControlClient(server.endpoint, keys.join_key, name)
            transports = AgentTransports("127.0.0.1", keys.join_key, name, client.inbox)
            for each in (transports, client, AgentPresence(client, transports)):
                stack.callback(each.close)
            clients.append(client)
            contacts.append(transports.p2p_transport.contact)
        connected = set()
        while len(connected) < len(clients):
            if received := server.receive():
                connected.add(received[0])
        group = GROUP.model_copy(update={"contacts": tuple(contacts)})
        brief = without_lists(group, digest_of_lists(encode_lists(group)))
        server.send(b"a", group.model_copy(update={"children": ("b",)}))
        server.send(b"b", Introduction(contact=contacts[0]))
        server.send(b"b", brief.model_copy(update={"children": ("c",)}))
        server.send(b"c", Introduction(contact=contacts[1]))
        server.send(b"c", brief)
        assert [client.inbox.get(DEADLINE_S) for client in clients] == [group] * 3
