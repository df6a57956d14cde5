"""Links between hosts of the testbed that are cut off or get new addresses."""

from contextlib import ExitStack

import pytest

from benchmarks.testbed import Host, isolated_bed, why_not_isolated
from coterie.cluster.transport.data.peer_links import PeerLinks
from coterie.cluster.transport.data.peer_streams import PeerSilent
from tests.support.peer_links import DEADLINE_S, deliver, group

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(bool(why_not_isolated()), reason=why_not_isolated() or ""),
]


@pytest.mark.slow
def test_a_silent_peer_is_named_and_returns_at_another_address():
    names = ("desk", "laptop")
    with isolated_bed([Host(name, mbit=100) for name in names]) as bed, ExitStack() as stack:
        members = []
        for name in names:
            with bed.inside(name):
                members.append(links := PeerLinks(bed.address_of(name)))
            stack.callback(links.close, delivers=False)
        desk, laptop = group("1", *members)
        deliver(laptop, desk)
        bed.cut("laptop")
        with pytest.raises(PeerSilent, match="peer 1 has been silent"):
            desk.receive(1).result(DEADLINE_S)
        bed.move("laptop")
        bed.mend("laptop")
        with bed.inside("laptop"):
            members[1].move(bed.address_of("laptop"))
        assert deliver(*group("2", *members)) == b"update"
