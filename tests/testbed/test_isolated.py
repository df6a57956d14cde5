import errno
import select
import socket

import psutil
import pytest

from benchmarks.testbed import BedError, Host, isolated_bed, leftovers, why_not_isolated
from benchmarks.testbed import hosts as beds
from benchmarks.testbed.plain_tcp import connection, tcp_transfer_s

WHY, WHY_NO_NAT = why_not_isolated(), why_not_isolated(needs_nat=True)
pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(bool(WHY), reason=f"No isolated testbed can be built here: {WHY}"),
]
TIMEOUT_S = 60.0


@pytest.fixture(scope="module")
def bed():
    with isolated_bed([Host(name, mbit=100, delay_s=0.001) for name in ("desk", "laptop")]) as bed:
        yield bed


def seen_address(bed):
    with connection(bed, "laptop", "desk") as (_, far):
        return far.getpeername()[0]


def test_hosts_are_separate_machines(bed):
    about = "hostname; cat /proc/sys/kernel/random/boot_id; echo $HOME; echo $TMPDIR; pwd"
    desk, laptop = (bed.shell(name, about).split() for name in bed.hosts)
    assert (desk[0], laptop[0], len({*desk, *laptop})) == ("desk", "laptop", 10)
    (bed.folder("desk") / "note").write_text("private")
    assert bed.shell("desk", "cat note") == "private"
    assert "No such file" in bed.shell("laptop", f"cat {desk[-1]}/note")


def test_no_route_leads_out(bed):
    for name in bed.hosts:
        routes = [line.split()[0] for line in bed.shell(name, "ip route").splitlines()]
        assert routes == [str(bed.links.subnet), "224.0.0.0/4"]


def test_multicast_reaches_the_other_host(bed):
    group = "239.1.2.3"
    with bed.inside("desk"), socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind((group, 0))
        listener.settimeout(TIMEOUT_S)
        membership = socket.inet_aton(group) + bytes(4)
        listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        with bed.inside("laptop"), socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(b"hello", listener.getsockname())
        assert listener.recv(5) == b"hello"


def test_a_lossy_link_carries_and_counts_a_transfer(bed):
    before = bed.bytes()["laptop"]
    bed.change_link("laptop", loss=0.02, jitter_s=0.001)
    tcp_transfer_s(bed, "laptop", "desk", 200_000)
    bed.change_link("laptop", loss=0, jitter_s=0)
    assert (bed.bytes()["laptop"] - before).received_bytes > 200_000


def test_a_sleeping_host_stops_and_resumes(bed):
    program = bed.start(
        "laptop", "sh -c 'echo ready; until [ -e go ]; do sleep 0.05; done; echo on'"
    )
    assert program.expect("ready")
    with connection(bed, "desk", "laptop") as (near, far):
        bed.sleep("laptop")
        (bed.folder("laptop") / "go").touch()
        near.sendall(b"?")
        assert not program.expect("on", timeout_s=0.2)
        assert select.select([far], [], [], 0)[0] == []
        bed.wake("laptop")
        assert far.recv(1) == b"?"
    assert program.expect("on")


def test_a_moved_host_has_only_its_new_address(bed):
    old = seen_address(bed)
    bed.move("laptop")
    assert seen_address(bed) == bed.address_of("laptop") != old
    assert f"{old}/" not in bed.shell("laptop", "ip address")


@pytest.mark.skipif(bool(WHY_NO_NAT), reason=f"No NAT can be built here: {WHY_NO_NAT}")
def test_a_host_behind_a_nat_can_only_connect_outwards(bed):
    bed.move("laptop", behind_nat=True)
    private, public = bed.address_of("laptop"), seen_address(bed)
    assert private != public
    with pytest.raises(OSError, match="unreachable"), connection(bed, "desk", "laptop"):
        pass
    bed.move("laptop")
    assert (bed.address_of("laptop"), seen_address(bed) == public) == (private, False)
    bed.move("laptop", behind_nat=False)
    assert seen_address(bed) == bed.address_of("laptop")


def test_a_full_disk_affects_one_host_until_it_is_freed(bed):
    bed.fill_disk("laptop")
    with pytest.raises(OSError, match=rf"Errno {errno.ENOSPC}"):
        (bed.home("laptop") / "file").write_text("x")
    (bed.home("desk") / "file").write_text("x")
    bed.free_disk("laptop")
    (bed.home("laptop") / "file").write_text("x")


def test_nothing_is_left_even_if_a_host_sleeps():
    children = set(psutil.Process().children())
    with isolated_bed([Host("alone")]) as bed:
        assert bed.start("alone", "sh -c 'echo ready; sleep 600'").expect("ready")
        left = leftovers.find(bed.name, [])
        bed.sleep("alone")
    assert not set(left.pids) & set(leftovers.find(bed.name, []).pids)
    started = set(psutil.Process().children()) - children
    assert all(child.status() == psutil.STATUS_ZOMBIE for child in started)


def test_the_plain_testbed_refuses_a_delay():
    with pytest.raises(BedError, match="Use `isolated_bed`"), beds.testbed([Host("a", delay_s=1)]):
        pass
