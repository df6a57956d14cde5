from __future__ import annotations

import contextlib
import json
import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from benchmarks.testbed import hosts as beds
from benchmarks.testbed import leftovers
from benchmarks.testbed.figures import measure_links, measure_shares
from benchmarks.testbed.hosts import Bed, Host
from benchmarks.testbed.links import BedError, why_unshaped
from benchmarks.testbed.shares import group_parents
from coterie.machine.limits.throttle import can_throttle

WHY = why_unshaped() or ("" if can_throttle() else "no control groups can be written")
real = pytest.mark.skipif(bool(WHY), reason=f"no hosts can be made here: {WHY}")
processes = pytest.mark.processes
needs_idle_cores = pytest.mark.slow  # CI runs other checks beside the tests with processes.

DEADLINE_S = 10.0
SILENCE_S = 0.2  # forty times the pause between two datagrams
ROOT = Path(__file__).parents[2]

# Prints where it runs, then sleeps, as does its child, which has its own session.
ABOUT = """
import json, os, pathlib, socket, subprocess, sys, time
child = subprocess.Popen(["sleep", "600"], start_new_session=True)
variables = {k: os.environ.get(k) for k in ("OMP_NUM_THREADS", "GLOO_SOCKET_IFNAME", "MINE")}
groups = pathlib.Path("/proc/self/cgroup").read_text()
names = [name for _, name in socket.if_nameindex()]
print(json.dumps([os.getpid(), child.pid, names, groups, variables]), flush=True)
time.sleep(600)
"""

# An owner with two hosts and a program on each, to be killed.
OWNER = f"""
import subprocess, sys, time
from benchmarks.testbed.hosts import Host, testbed
with testbed([Host("a", cores=0.3, mbit=10), Host("b")]) as bed:
    for name in bed.hosts:
        bed.run(name, [sys.executable, "-c", {ABOUT!r}], stdout=subprocess.PIPE).stdout.readline()
    print(bed.name, flush=True)
    time.sleep(600)
"""

# Sends datagrams until it is killed.
SENDER = """
import socket, sys, time
out = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
while True:
    out.sendto(b"x", (sys.argv[1], int(sys.argv[2])))
    time.sleep(0.005)
"""

# Sends as fast as it can, by a rule that keeps the link's queue filled.
STREAM = """
import socket, sys
out = socket.create_connection((sys.argv[1], int(sys.argv[2])))
out.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
while True:
    out.sendall(bytes(1 << 20))
"""


def until(holds: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + DEADLINE_S
    while not holds():
        assert time.monotonic() < deadline_s, "the condition did not become true"
        time.sleep(0.01)


def await_value(measure: Callable[[], object], wanted: object) -> None:
    """Repeat a measurement until it has the wanted value; other programs may disturb it."""
    deadline_s = time.monotonic() + DEADLINE_S
    while (got := measure()) != wanted:
        assert time.monotonic() < deadline_s, f"expected {wanted}, found {got}"


def near(*values: float) -> object:
    return pytest.approx(values, rel=0.15)


def alive(pid: int) -> bool:
    try:
        return "Z" not in Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False


@pytest.fixture(scope="module")
def bed() -> Iterator[Bed]:
    with beds.testbed([Host("a", cores=0.25, mbit=20), Host("b", cores=0.1, mbit=5)]) as bed:
        yield bed


@pytest.fixture
def owner() -> Iterator[tuple[subprocess.Popen[str], str]]:
    """An owner process, and the name of its test environment."""
    process = subprocess.Popen(
        [sys.executable, "-c", OWNER],
        env={**os.environ, "PYTHONPATH": f"{ROOT}:{ROOT / 'src'}"},
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    try:
        yield process, process.stdout.readline().strip()
    finally:
        process.kill()
        process.communicate()


def test_invalid_hosts_are_refused() -> None:
    for wrong in ("", "a b", "a/b", "-a", "x" * 65):
        with pytest.raises(BedError, match="name"):
            Host(wrong)
    for value in (0.0, -1.0, math.inf, math.nan):
        with pytest.raises(BedError, match="above 0"):
            Host("a", cores=value)
        with pytest.raises(BedError, match="above 0"):
            Host("a", mbit=value)


def test_hosts_need_different_names() -> None:
    for wrong in ([], [Host("a"), Host("a")]):
        with pytest.raises(BedError, match="different names"), beds.testbed(wrong):
            pytest.fail("a test environment was created")


@pytest.mark.skipif(sys.platform != "linux", reason="abstract sockets are Linux's")
def test_a_slot_has_one_owner_at_a_time() -> None:
    first, name = beds.claim(shaped=False)
    with first:
        second, other = beds.claim(shaped=False)
        second.close()
        assert other != name
    third, again = beds.claim(shaped=False)
    third.close()
    assert again == name


@real
@processes
@needs_idle_cores
def test_links_and_shares_are_enforced(bed: Bed) -> None:
    before = bed.bytes()
    await_value(lambda: measure_links(bed, seconds=0.8), {"a": near(20, 20), "b": near(5, 5)})
    for name, traffic in bed.bytes().items():
        # At least the measured payload was transferred in both directions.
        least = (bed.hosts[name].mbit or 0) * 1e6 / 8 * 0.8 * 0.8
        moved = traffic - before[name]
        assert min(moved.sent_bytes, moved.received_bytes) > least
    await_value(lambda: tuple(measure_shares(bed).values()), near(0.25, 0.1))
    assert bed.cpu_seconds("a") > 0.2
    assert bed.throttled("b") > 10


@real
@processes
def test_a_program_runs_inside_its_host(bed: Bed) -> None:
    words = [sys.executable, "-c", ABOUT]
    program = bed.run("b", words, env={"MINE": "1"}, stdout=subprocess.PIPE)
    assert program.stdout is not None
    pid, child, names, groups, variables = json.loads(program.stdout.readline())
    assert pid == program.pid
    assert set(names) == {"lo", "eth0"}
    assert f"{bed.name}-b" in groups
    assert variables == {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0", "MINE": "1"}
    assert {pid, child} <= set(leftovers.find(bed.name, group_parents()).pids)
    os.kill(child, signal.SIGKILL)  # first, as it holds the pipe too
    program.kill()
    program.communicate()


@real
@processes
@needs_idle_cores
def test_changes_apply_to_running_programs(bed: Bed) -> None:
    bed.change("a", mbit=40)
    bed.change("b", cores=0.4)
    assert bed.hosts["a"] == Host("a", cores=0.25, mbit=40)
    await_value(lambda: measure_links(bed, seconds=0.6), {"a": near(40, 40), "b": near(5, 5)})
    await_value(lambda: tuple(measure_shares(bed, seconds=0.6).values()), near(0.25, 0.4))
    bed.change("a", mbit=20)
    bed.change("b", cores=0.1)


@real
@processes
def test_a_busy_link_goes_on_when_its_rate_is_lowered(bed: Bed) -> None:
    bed.change("a", mbit=200)
    with socket.create_server((bed.address, 0)) as listener:
        port = str(listener.getsockname()[1])
        sender = bed.run("a", [sys.executable, "-I", "-S", "-c", STREAM, bed.address, port])
        with listener.accept()[0] as connection, ThreadPoolExecutor(1) as pool:
            connection.settimeout(DEADLINE_S)
            stream = connection.makefile("rb")
            stream.read(1 << 20)
            lowering = pool.submit(bed.change, "a", mbit=20)
            while not lowering.done():
                stream.read(1 << 16)
            lowering.result()
            assert len(stream.read(1 << 21)) == 1 << 21
            sender.kill()
            sender.wait()


@real
@processes
def test_a_link_can_be_cut_and_restored(bed: Bed) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver:
        receiver.bind((bed.address, 0))
        receiver.settimeout(DEADLINE_S)
        words = [
            sys.executable,
            "-I",
            "-S",
            "-c",
            SENDER,
            bed.address,
            str(receiver.getsockname()[1]),
        ]
        sender = bed.run("a", words)
        assert receiver.recvfrom(8)[1][0] == bed.address_of("a")
        bed.cut("a")
        while select.select([receiver], [], [], 0.0)[0]:  # datagrams that arrived before the cut
            receiver.recv(8)
        assert not select.select([receiver], [], [], SILENCE_S)[0]
        assert sender.poll() is None, "a cut link is silence, not an error"
        bed.mend("a")
        receiver.settimeout(DEADLINE_S)
        assert receiver.recv(8) == b"x"
        sender.kill()
        sender.wait()


@real
@processes
def test_a_firewall_allows_one_outgoing_port() -> None:
    dial = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 1)"
    serve = "import socket; server = socket.create_server(('', 7700)); print(flush=True); input()"
    with beds.testbed([Host("behind")]) as bed, contextlib.ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server((bed.address, 0))) for _ in range(2)]
        ports = [server.getsockname()[1] for server in servers]
        bed.confine("behind", ports[0])
        words = [sys.executable, "-I", "-S", "-c"]
        dialled = [bed.run("behind", [*words, dial, bed.address, str(port)]) for port in ports]
        assert [one.wait(DEADLINE_S) for one in dialled] == [0, 1]
        pipe = subprocess.PIPE
        server = bed.run("behind", [*words, serve], stdin=pipe, stdout=pipe)
        assert server.stdout is not None
        server.stdout.readline()
        with pytest.raises(OSError, match="timed out"):
            socket.create_connection((bed.address_of("behind"), 7700), SILENCE_S)
        server.communicate()


@real
@processes
def test_two_test_environments_are_independent(bed: Bed) -> None:
    with beds.testbed([Host("a", cores=0.2, mbit=5)]) as other:
        assert not other.links.subnet.overlaps(bed.links.subnet)
        assert not {bed.name, other.name} & {*beds.sweep()}
        second = other.run("a", ["sleep", "600"])
        first = bed.run("a", ["sleep", "600"])
        await_value(lambda: measure_links(other, seconds=0.5), {"a": near(5, 5)})
    assert not leftovers.find(other.name, group_parents())
    assert second.returncode == -signal.SIGKILL
    assert first.poll() is None
    first.kill()
    first.wait()


@real
@processes
def test_a_killed_owner_leaves_nothing_behind(owner: tuple[subprocess.Popen[str], str]) -> None:
    process, name = owner
    left = leftovers.find(name, group_parents())
    programs = [pid for pid in left.pids if pid != process.pid]
    assert len(programs) >= 4
    assert all((left.links, left.namespaces, left.groups))
    process.kill()
    until(lambda: not leftovers.find(name, group_parents()))
    assert not any(alive(pid) for pid in programs)


@real
@processes
def test_leftovers_of_owner_and_watcher_are_removed(
    owner: tuple[subprocess.Popen[str], str],
) -> None:
    process, name = owner
    watchers = [
        pid
        for pid in map(int, filter(str.isdecimal, os.listdir("/proc")))
        if f"leftovers.py\0{name}\0{process.pid}\0" in leftovers._text(f"/proc/{pid}/cmdline")
    ]
    assert len(watchers) == 1
    os.kill(watchers[0], signal.SIGKILL)
    process.kill()
    process.wait()
    assert leftovers.find(name, group_parents())
    assert name in beds.sweep()
    assert not leftovers.find(name, group_parents())


@processes
@pytest.mark.skipif(sys.platform != "linux", reason="hosts are made of Linux")
def test_without_root_limitations_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(beds, "why_unshaped", lambda: "not root")
    monkeypatch.setattr(beds, "can_throttle", lambda: False)
    with beds.testbed([Host("a", cores=0.2, mbit=10)]) as bed:
        assert len(bed.reservations) == 2
        words = [sys.executable, "-c", "import os; print(os.environ['COTERIE_DUTY'])"]
        out, _ = bed.run("a", words, stdout=subprocess.PIPE).communicate()
        assert out == "0.2\n"
        # With pauses a program gets at most its fraction, and less if others are busy.
        assert 0.02 < measure_shares(bed, seconds=0.5)["a"] < 0.23
        with pytest.raises(BedError, match="not root"):
            bed.cut("a")
        with pytest.raises(BedError, match=r"not limited: not root.*Mbit/s"):
            bed.check(seconds=0.1)
        left = bed.run("a", ["sleep", "600"])
    assert left.returncode == -signal.SIGKILL
