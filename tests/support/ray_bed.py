"""Runs a Ray cluster on emulated hosts, whose nodes can be killed or cut off."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from benchmarks import ROOT
from benchmarks.testbed.hosts import Bed
from benchmarks.testbed.leftovers import NAMESPACES

RAY = (sys.executable, "-m", "ray.scripts.scripts")
PORT = 6379
STORE_BYTES = 80_000_000
NODES_S = 120.0  # limit for a node to start or to be marked dead
POLL_S = 0.05
SOURCES = ROOT / "src"
# Ray marks a silent node dead after a minute. These are the shortest settings without false alarms.
SHORT = {
    "RAY_health_check_initial_delay_ms": "1000",
    "RAY_health_check_period_ms": "1000",
    "RAY_health_check_timeout_ms": "1500",
    "RAY_health_check_failure_threshold": "3",
}


# This asks the head directly, because a full Ray client needs a node and starts slowly.
WATCH = """
import json, sys, time
from ray._raylet import GcsClient
from ray.exceptions import RpcError
head = None
while True:
    try:
        head = head or GcsClient(address=sys.argv[1])
        nodes = head.get_all_node_info(timeout=10).values()
    except RpcError as error:  # it is still starting
        print(error, file=sys.stderr, flush=True)
        continue
    living = sorted(node.node_manager_address for node in nodes if node.state == 0)
    print(json.dumps([time.time(), *living]), flush=True)
    time.sleep(0.1)
"""


@dataclass
class RayBed:
    """A Ray cluster with its head on one emulated host."""

    bed: Bed
    head: str
    folder: Path
    tuning: Mapping[str, str] = field(default_factory=dict)
    seen: list[tuple[float, frozenset[str]]] = field(default_factory=list)  # (time, live nodes)

    @property
    def address(self) -> str:
        return f"{self.bed.address_of(self.head)}:{PORT}"

    @property
    def env(self) -> dict[str, str]:
        return {
            "HOME": str(self.folder),
            "TMPDIR": str(self.folder),
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN_PATH": str(self.folder / "token"),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_USAGE_STATS_REPORT_URL": "none",  # Ray reports even that they are off.
            "RAY_raylet_start_wait_time_s": "120",  # allow for a busy machine
            "PYTHONPATH": str(SOURCES),
            **self.tuning,
        }

    def start(self, host: str, num_cpus: int = 1, hidden: Path | None = None) -> psutil.Process:
        """Start a node, for which the folder `hidden` is empty."""
        here = self.bed.address_of(host)
        argv = [*RAY, "start", "--block", "--disable-usage-stats", f"--num-cpus={num_cpus}"]
        argv += [f"--node-ip-address={here}", f"--object-store-memory={STORE_BYTES}"]
        if host == self.head:
            argv += ["--head", f"--port={PORT}", "--include-dashboard=false"]
            argv += [f"--temp-dir={self.folder / 't'}"]
        else:
            argv += [f"--address={self.address}"]
        if hidden:
            hide = 'mount -t tmpfs tmpfs "$0" && exec "$@"'
            argv = ["unshare", "--mount", "sh", "-c", hide, str(hidden), *argv]
        with (self.folder / f"{host}.log").open("a") as words:
            started = self.bed.run(host, argv, self.env, stdout=words, stderr=words)
        return psutil.Process(started.pid)

    def watch(self) -> None:
        """Start polling the head for live nodes, ten times per second."""
        argv = [sys.executable, "-c", WATCH, self.address]
        words = (self.folder / "watch.log").open("w")
        watch = self.bed.run(self.head, argv, self.env, stdout=subprocess.PIPE, stderr=words)
        threading.Thread(target=self._follow, args=(watch,), daemon=True).start()

    def _follow(self, watch: subprocess.Popen[str]) -> None:
        assert watch.stdout is not None
        for line in watch.stdout:
            time_s, *addresses = json.loads(line)
            self.seen.append((time_s, frozenset(addresses)))

    def living(self) -> frozenset[str]:
        return self.seen[-1][1] if self.seen else frozenset()

    def await_alive(self, host: str, alive: bool, patience_s: float = NODES_S) -> float | None:
        """Wait until the head reports a node as alive or dead, and return that time or None."""
        address, until_s = self.bed.address_of(host), time.monotonic() + patience_s
        while (address in self.living()) is not alive:
            if time.monotonic() > until_s:
                return None
            time.sleep(POLL_S)
        return self.seen[-1][0]

    def build(self, hosts: Sequence[str]) -> dict[str, float]:
        """Start the head and then the nodes, and return the seconds until each was alive.

        Nodes start one at a time, because two that start together on one machine may hang.
        """
        took_s = {}
        for host in (self.head, *hosts):
            began_s = time.time()
            self.start(host, num_cpus=int(host != self.head))
            if host == self.head:
                self.watch()
            came_s = self.await_alive(host, True)
            if came_s is None:
                raise TimeoutError(f"The Ray node on {host} did not start: {self.words()}")
            took_s[host] = came_s - began_s
        return took_s

    def words(self) -> str:
        return "\n".join(log.read_text()[-1000:] for log in self.folder.glob("*.log"))

    def processes(self, host: str) -> list[psutil.Process]:
        space = os.stat(NAMESPACES / f"{self.bed.name}-{host}").st_ino
        found = []
        for process in psutil.process_iter():
            with suppress(OSError, psutil.NoSuchProcess):
                if os.stat(f"/proc/{process.pid}/ns/net").st_ino == space:
                    found.append(process)
        return found

    def kill(self, host: str) -> float:
        """Kill every process on a host, like a power cut, and return the time."""
        killed_s = time.time()
        for process in self.processes(host):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        return killed_s


@contextmanager
def ray_bed(bed: Bed, head: str, tuning: Mapping[str, str] | None = None) -> Iterator[RayBed]:
    folder = Path(tempfile.mkdtemp(prefix="cr-"))  # socket paths below it must be short
    (folder / "ray_bootstrap_config.yaml").write_text("{}")  # or Ray asks which cloud this is
    token = folder / "token"
    token.write_text(secrets.token_hex(32))
    token.chmod(0o600)
    cluster = RayBed(bed, head, folder, tuning or {})
    try:
        yield cluster
    finally:
        for host in bed.hosts:
            cluster.kill(host)
        shutil.rmtree(folder, ignore_errors=True)
