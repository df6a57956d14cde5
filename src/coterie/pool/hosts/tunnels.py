"""Keeps a tunnel from each added machine to the pool's ports. Like jobs, it outlives the pool."""

from __future__ import annotations

import re
import subprocess
import threading
from contextlib import suppress
from dataclasses import dataclass, field

import psutil

from coterie.errors import JobError
from coterie.machine.network.addresses import (
    MAX_PORT,
    dialable_host,
    format_host_port,
    split_host_port,
)
from coterie.machine.on_host import CURRENT, MARK, SCRIPT
from coterie.machine.processes.child_process import last_log_line, start_process
from coterie.pool.hosts.records import Host, Hosts
from coterie.pool.hosts.ssh import ssh_command
from coterie.pool.hosts.ssh_config import options_without_forwards
from coterie.pool.running_jobs import NUM_PORTS

MIN_RETRY_S, MAX_RETRY_S = 2.0, 60.0
OPTIONS = ("-oBatchMode=yes", "-oClearAllForwardings=no")
HEAD_BYTES = 1 << 15
REFUSED_PORT = re.compile(r"forwarding failed for listen port (\d+)")


@dataclass
class _Attempt:
    installed_s: float
    due_s: float = 0.0
    delay_s: float = MIN_RETRY_S
    child: subprocess.Popen[bytes] | None = None
    starter: threading.Thread | None = None


@dataclass
class Tunnels:
    """Call `keep` regularly. It never waits for a machine."""

    hosts: Hosts
    endpoint: str  # of the pool
    _attempts: dict[str, _Attempt] = field(default_factory=dict)

    def keep(self, now_s: float) -> None:
        hosts = self.hosts.all()
        self._attempts = {h.id: self._attempts.get(h.id) or _Attempt(h.installed_s) for h in hosts}
        for host in hosts:
            attempt = self._attempts[host.id]
            if attempt.starter and attempt.starter.is_alive():
                continue
            if attempt.installed_s != host.installed_s:
                attempt = self._attempts[host.id] = _Attempt(host.installed_s, child=attempt.child)
            if attempt.child and attempt.child.poll() is not None:
                attempt.child = None
                self._record(host, last_log_line(self.hosts.path(host, ".log")).removeprefix(MARK))
            if process := find_tunnel(self.hosts, host):
                self._check(host, process, attempt, now_s)
            elif now_s >= attempt.due_s:
                attempt.due_s = now_s + attempt.delay_s
                attempt.delay_s = min(2 * attempt.delay_s, MAX_RETRY_S)
                attempt.starter = threading.Thread(target=self._try_start, args=(host, attempt))
                attempt.starter.start()

    def _forwards(self, host: Host) -> list[str]:
        address, first = split_host_port(self.endpoint)
        address = dialable_host(address)
        return [
            f"-R127.0.0.1:{host.port + port - first}:{format_host_port(address, port)}"
            for port in range(first, min(first + NUM_PORTS, MAX_PORT) + 1)
        ]

    def _try_start(self, host: Host, attempt: _Attempt) -> None:
        """Start a tunnel in a thread, because reading the SSH configuration may use the network."""
        try:
            attempt.child = self._start(host)
        except (JobError, OSError) as error:
            self._record(host, str(error))

    def _start(self, host: Host) -> subprocess.Popen[bytes]:
        release = f"{host.folder}/{CURRENT}"
        words = [f"{release}/bin/python", "-P", f"{release}/{SCRIPT}", host.folder]
        copies = self.hosts.path(host, ".ssh").absolute()
        options = options_without_forwards(host.destination, OPTIONS, copies)
        command = ssh_command(host.destination, words, *options, *self._forwards(host))
        with self.hosts.path(host, ".log").open("wb") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": log}
            child = start_process(command, True, (), False, cwd=copies.parent, **streams)
        self.hosts.path(host, ".pid").write_text(str(child.pid))
        return child

    def _check(self, host: Host, process: psutil.Process, attempt: _Attempt, now_s: float) -> None:
        with self.hosts.path(host, ".log").open("rb") as log:
            text = log.read(HEAD_BYTES).decode(errors="replace")
        if MARK not in text:  # By then, the machine has ended any earlier session.
            return
        refused = [p for p in REFUSED_PORT.findall(text) if 0 <= int(p) - host.port <= NUM_PORTS]
        with suppress(psutil.Error):
            if refused:
                process.terminate()
                attempt.child = None
                advice = "Free that port, or set AllowTcpForwarding in its sshd_config."
                self._record(host, f"Its SSH server does not forward port {refused[0]}. {advice}")
            elif self._forwards(host)[0] not in process.cmdline():  # The pool has moved.
                process.terminate()
            elif now_s > attempt.due_s:
                attempt.delay_s = MIN_RETRY_S
                self.hosts.path(host, ".problem").unlink(missing_ok=True)

    def _record(self, host: Host, problem: str) -> None:
        if problem == "attached" or problem.startswith("connect_to "):
            problem = "The connection has ended."
        self.hosts.path(host, ".problem").write_text(problem, "utf-8")


def find_tunnel(hosts: Hosts, host: Host) -> psutil.Process | None:
    """Return the `ssh` process of a machine, which an earlier pool may have started."""
    with suppress(OSError, ValueError, psutil.Error):
        process = psutil.Process(int(hosts.path(host, ".pid").read_bytes()))
        if any(host.id in word for word in process.cmdline()):
            return process
    return None
