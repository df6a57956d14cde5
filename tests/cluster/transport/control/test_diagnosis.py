"""`coterie doctor ADDRESS` names the layer at fault, and the run does not notice it."""

from __future__ import annotations

import json
import math
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from coterie.cluster.transport.control import channel
from coterie.cluster.transport.control.admission import Admission
from coterie.cluster.transport.control.diagnosis import diagnose_connection
from coterie.cluster.transport.control.guest_channel import GuestServer
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from tests.support.private_network import private_network

KEYS = CoordinatorKeys.make()
TEMPORARY = JoinKey.for_same_server(KEYS.join_key)


def diagnose(server, key, *receive_arguments):
    with closing(server), ThreadPoolExecutor(1) as thread:
        report = thread.submit(diagnose_connection, server.endpoint, key, 60.0)
        while not report.done():
            assert server.receive(*receive_arguments) is None
            time.sleep(0.01)
        return report.result()


@pytest.mark.parametrize(
    ("key", "valid_until_s", "expected"),
    [
        (None, 0, "Add --key"),
        (KEYS.join_key, 0, "accepts this key"),
        (TEMPORARY, math.inf, "accepts this key"),
        (TEMPORARY, 0, "key expired"),
        (JoinKey.for_same_server(KEYS.join_key), 0, "the run refuses it"),
        (CoordinatorKeys.make().join_key, 0, "belongs to another run"),
    ],
)
def test_a_key_is_checked_without_admitting_its_holder(key, valid_until_s, expected) -> None:
    own_keys = frozenset({KEYS.join_key.agent_public})
    admission = Admission(own_keys, TEMPORARY.agent_public, valid_until_s)
    report = diagnose(channel.ControlServer("127.0.0.1:0", KEYS, admission), key)
    assert expected in "\n".join(report.lines())
    assert not admission.admitted_ids


def test_a_federation_is_recognised() -> None:
    names = {KEYS.join_key.agent_public: "north"}
    report = diagnose(GuestServer("127.0.0.1:0", KEYS.server_secret, names, 9), KEYS.join_key, 0)
    assert report.is_healthy
    assert "--data" in report.passed["key"]


LISTENERS = """
import pathlib, time, coterie
from coterie.machine.network.addresses import listen_on
from coterie.cluster.transport.control.channel import ControlServer
from coterie.cluster.transport.control.keys import CoordinatorKeys
keys, silent, ssh = CoordinatorKeys.make(), listen_on("*", 80), listen_on("*", 22)
versions = {7000: coterie.__version__, 7001: "99.0.0"}
servers = {version: ControlServer(f"*:{port}", keys) for port, version in versions.items()}
print(keys.join_key.text())
ssh.settimeout(0.05)
while True:
    for coterie.__version__, server in servers.items():
        assert server.receive() is None
    try:
        client = ssh.accept()[0]
        client.send(b"SSH-2.0")
    except TimeoutError:
        pass
"""


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("iptables"), reason="The firewall needs iptables.")
@pytest.mark.parametrize("ipv6", [False, True])
def test_each_cause_is_found_on_a_real_network(tmp_path, ipv6: bool) -> None:
    with private_network(tmp_path, "first", "second", ipv6=ipv6) as (first, second):
        key = first.python("-c", LISTENERS).await_output(r"coterie:\S{80}")[0]
        rule = f"{'ip6tables' if ipv6 else 'iptables'} -A INPUT -p tcp --dport"
        rejection = "icmp6-adm-prohibited" if ipv6 else "icmp-host-prohibited"
        first.shell(f"{rule} 7002 -j DROP", f"{rule} 7003 -j REJECT --reject-with {rejection}")
        (hosts := second.folder / "hosts").write_text(f"{first.address} first\n")
        second.shell(
            f"mount --bind {hosts} /etc/hosts", f"ip -{6 if ipv6 else 4} route del default"
        )
        expected = {
            ("first:7000", key): None,
            ("frist.invalid:7000", key): "name",
            ("10.77.0.99:7000", key): "route",
            ("[fd00:77::99]:7000", key): "route",
            ("first:7002", key): "firewall",
            ("first:7003", key): "firewall",
            ("first:7004", key): "port",
            ("first:22", key): "program",
            ("first:80", key): "program",
            ("first:7000", KEYS.join_key.text()): "key",
            ("first:7001", key): "version",
        }
        started = [second.start("doctor", at, "--key", each, "--json") for at, each in expected]
        for command, cause in zip(started, expected.values(), strict=True):
            assert command.wait() == (cause is not None), command.output
            assert (json.loads(command.output)["fault"] or {}).get("cause") == cause, command.output
        failed = second.run("join", "frist.invalid:7000", "--key", key, exit_code=2)
        assert "coterie doctor frist.invalid:7000" in failed
