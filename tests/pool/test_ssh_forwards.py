"""No connection of the pool opens the user's own forwards, with real OpenSSH and a jump host."""

from pathlib import Path

import pytest

from coterie.machine.on_host import MARK
from tests.support.private_network import private_network
from tests.support.ssh_hosts import SSHD, set_users

pytestmark = [pytest.mark.processes, pytest.mark.slow]
USER_CONFIG = """
Include "more settings/*"
Host laptop
  Port 2222
  ProxyJump gate
  LocalForward 9001 127.0.0.1:1
  RemoteForward=9002 127.0.0.1:1
Host *
  IdentityFile "~/.ssh/my key"
  RemoteForward 9003 127.0.0.1:1
  ControlMaster auto
  ControlPath /run/master-%n
  ControlPersist yes
"""
POOL = """
import socket, sys, time
from pathlib import Path
from coterie.pool.hosts import records, ssh, tunnels

host = records.Host(name="laptop", destination="laptop", folder=sys.argv[1], port=20000)
print(ssh._run(host, ["sh"], f"echo '{ssh.on_host.MARK}called'"))
(hosts := records.Hosts(Path("my pool"))).save(host)
port = socket.create_server(("127.0.0.1", 7391))
tunnels.Tunnels(hosts, "127.0.0.1:7391").keep(0)
while not (log := hosts.path(host, ".log")).exists() or "attached" not in log.read_text():
    assert not hosts.problem(host), hosts.problem(host)
    time.sleep(0.1)
print("attached")
print(port.accept()[0].recv(5).decode())
"""


def start_server(host, port, public_key):
    set_users(host)
    (host.home / ".ssh").mkdir()
    (host.home / ".ssh/authorized_keys").write_text(public_key)
    host.shell(
        "mount -t tmpfs none /run; mkdir /run/sshd",
        "ssh-keygen -q -t ed25519 -N '' -f /run/host_key",
        f"{SSHD} -f /dev/null -h /run/host_key -p {port} -oStrictModes=no",
    )


@pytest.mark.skipif(not Path(SSHD).exists(), reason="This test needs the OpenSSH server.")
def test_no_connection_opens_the_users_own_forwards(tmp_path):
    with private_network(tmp_path, "desk", "gate", "laptop") as (desk, gate, laptop):
        set_users(desk)
        (settings := desk.home / ".ssh/more settings").mkdir(parents=True)
        key = settings.with_name("my key")
        desk.shell(f"mount -t tmpfs none /run; ssh-keygen -q -t ed25519 -N '' -f '{key}'")
        settings.with_name("config").write_text(USER_CONFIG)
        for host, port in ((gate, 22), (laptop, 2222)):
            start_server(host, port, key.with_suffix(".pub").read_text())
            lines = [f"Host {host.name}", f"HostName {host.address}", "dynamicforward 9004"]
            (settings / host.name).write_text("\n".join([*lines, "StrictHostKeyChecking no"]))
        laptop.shell(f"ip rule add to {desk.address} blackhole")
        (python := laptop.home / "current/bin/python").parent.mkdir(parents=True)
        python.write_text(f"#!/bin/sh\necho '{MARK}attached' >&2; exec sleep 3600")
        python.chmod(0o700)
        # The master stays in the background, and must not keep the test's pipes open.
        login = "ssh -oClearAllForwardings=yes laptop true </dev/null >/run/log 2>&1"
        desk.shell(f"HOME={desk.home} {login} || {{ cat /run/log >&2; exit 1; }}")
        assert "master-laptop" in desk.shell("ls /run")

        pool = desk.python("-c", POOL, laptop.home)
        pool.await_output("called\nattached")
        for host in (desk, gate, laptop):
            assert host.shell("ss -Hltn 'sport >= 9001 and sport <= 9004'") == ""
        laptop.shell("bash -c 'echo hello >/dev/tcp/127.0.0.1/20000'")
        pool.await_output("hello")
