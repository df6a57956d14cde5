"""Hosts on a network of their own, which no packet can leave.

The hosts and their bridge live in unnamed namespaces, which disappear with their last process. A
host has its own name and an empty home, cache and working folder. It cannot see the folders of the
other hosts, but the test sees all of them.

    with private_network(tmp_path, "first", "second") as (first, second):
        run = first.start("train", "job.yaml", "--invite")
        second.run("join", run.await_output(r"coterie join ([0-9]+-[a-z-]+)")[1])
"""

from __future__ import annotations

import functools
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import pytest

from tests.support import warm_start
from tests.support.desk import COTERIE

SOURCES = Path(__file__).parents[2] / "src"
UNSHARE = ("unshare", "--net", "--mount", "--uts")
KEPT_VARIABLES = ("PATH", "LANG", "OMP_NUM_THREADS", "PYTHONPYCACHEPREFIX", "COTERIE_PRECISION")
TIMEOUT_S = 600.0
CODE = r"coterie join ([0-9]+-[a-z]+-[a-z]+)"


@dataclass(frozen=True)
class Command:
    """A process on a host. Its stdout and stderr go to one file."""

    process: subprocess.Popen[bytes]
    log: Path

    @property
    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def await_output(self, pattern: str, count: int = 1, timeout_s: float = TIMEOUT_S) -> re.Match:
        """Wait until the output has `count` matches of a pattern, and return the last of them."""
        deadline_s = time.monotonic() + timeout_s
        while True:
            is_over = self.process.poll() is not None or time.monotonic() > deadline_s
            if len(found := list(re.finditer(pattern, self.output))) >= count:
                return found[count - 1]
            assert not is_over, f"{pattern!r} is not in:\n{self.output}"
            time.sleep(0.1)

    def wait(self, timeout_s: float = TIMEOUT_S) -> int:
        """Wait for the process to end, and return its exit code."""
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"The command did not end:\n{self.output}") from None


@dataclass
class Host:
    """A host with one interface, `eth0`."""

    name: str
    address: str
    disk: Path  # contains `home` and `folder`
    pid: int  # of the process that holds the namespaces
    env: dict[str, str] = field(default_factory=dict)  # additional variables for its commands
    commands: list[Command] = field(default_factory=list)
    subfolder: str = ""  # changes the working folder, as `cd` does

    @property
    def home(self) -> Path:
        return self.disk / "home"

    @property
    def folder(self) -> Path:
        """The working folder of the host's commands."""
        return self.disk / "work" / self.subfolder

    def start(self, *arguments: object) -> Command:
        """Start `coterie` with these arguments."""
        return self.python(COTERIE, *arguments)

    def run(self, *arguments: object, exit_code: int = 0) -> str:
        """Run `coterie` to its end, check its exit code, and return its output."""
        command = self.start(*arguments)
        assert command.wait() == exit_code, command.output
        return command.output

    def python(self, *arguments: object) -> Command:
        """Start Python with these arguments."""
        return self.launch(sys.executable, *arguments)

    def launch(self, *command: object) -> Command:
        """Start a program in the working folder."""
        common = {name: os.environ[name] for name in KEPT_VARIABLES if name in os.environ}
        common |= {"COLUMNS": "200", "HF_HUB_OFFLINE": "1", "PYTHONUNBUFFERED": "1"}
        env = common | {"HOME": str(self.home), "PYTHONPATH": str(SOURCES), **self.env}
        # Each copy moves the caches to its own home, and must never fall back on the user's.
        copies = warm_start.copies_with(common | {"HF_HOME": "/nonexistent/huggingface"})
        log = self.disk.with_name(f"{self.name}-{len(self.commands)}.log")
        words = [*_enter(self.pid), "env", "-C", self.folder, *map(str, command)]
        with log.open("wb") as file, copies:
            process = subprocess.Popen(
                words, env=env, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        self.commands.append(Command(process, log))
        return self.commands[-1]

    def shell(self, *lines: str) -> str:
        """Run shell commands, such as `ip` or `tc`, and return their output."""
        return _shell(self.pid, *lines)

    def hide(self, folder: Path) -> None:
        """Make a folder appear empty on this host."""
        self.shell(f"mount -t tmpfs none {shlex.quote(str(folder))}")

    def processes(self) -> Iterator[psutil.Process]:
        """Yield the host's commands and all their descendants."""
        namespace = Path(f"/proc/{self.pid}/ns/net").readlink()
        assert namespace != Path("/proc/self/ns/net").readlink()
        for pid in set(psutil.pids()) - {self.pid}:
            with suppress(OSError, psutil.NoSuchProcess):
                if Path(f"/proc/{pid}/ns/net").readlink() == namespace:
                    yield psutil.Process(pid)

    def power_off(self) -> None:
        """Kill the host's commands and all their descendants. New commands can be started."""
        for process in self.processes():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        for command in self.commands:
            command.process.kill()
            command.process.wait()


@contextmanager
def private_network(
    folder: Path, *names: str, mbit_per_s: float | None = None, ipv6: bool = False
) -> Iterator[list[Host]]:
    """Yield one host per name, or skip the test. With `ipv6`, hosts have no IPv4 address."""
    if not _has_namespaces():
        pytest.skip("This test needs iproute2 and the right to create namespaces.")
    for name in names:
        for part in ("home", "work"):
            (folder / name / part).mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        switch_pid, hosts = stack.enter_context(_namespaces()), []
        _shell(switch_pid, "ip link add br0 up type bridge mcast_snooping 0")
        for number, name in enumerate(names, 1):
            address = f"fd00:77::{number}" if ipv6 else f"10.77.0.{number}"
            host = Host(name, address, folder.resolve() / name, stack.enter_context(_namespaces()))
            stack.callback(host.power_off)
            _connect(host, switch_pid, f"port{number}", mbit_per_s)
            for other in set(names) - {name}:
                host.hide(folder.resolve() / other)
            hosts.append(host)
        yield hosts


def _connect(host: Host, switch_pid: int, port: str, mbit_per_s: float | None) -> None:
    is_ipv6 = ":" in host.address
    _shell(
        switch_pid,
        f"ip link add {port} type veth peer name eth0 netns {host.pid}",
        f"ip link set {port} master br0 up",
    )
    host.shell(
        f"hostname {host.name}",
        f"ip address add {host.address}/{'64 nodad' if is_ipv6 else '24'} dev eth0",
        "ip link set lo up",
        "ip link set eth0 up",
        f"ip -{6 if is_ipv6 else 4} route add default dev eth0",
    )
    if mbit_per_s:
        burst_bytes = max(32_000, int(mbit_per_s * 1250))
        limit = f"root tbf rate {mbit_per_s}mbit burst {burst_bytes} latency 50ms"
        _shell(switch_pid, f"tc qdisc add dev {port} {limit}")
        host.shell(f"tc qdisc add dev eth0 {limit}")


@contextmanager
def _namespaces() -> Iterator[int]:
    """Yield the ID of a process in new namespaces. It ends when its stdin is closed."""
    words = [*UNSHARE, "sh", "-c", "echo ready; exec cat"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"ready\n"
        yield holder.pid


@functools.cache
def _has_namespaces() -> bool:
    if not all(map(shutil.which, ("unshare", "nsenter", "ip", "tc"))):
        return False
    words = [*UNSHARE, "ip", "link", "add", "br0", "type", "bridge"]
    return subprocess.run(words, capture_output=True, check=False).returncode == 0


def _enter(pid: int) -> list[str]:
    return ["nsenter", f"--target={pid}", *UNSHARE[1:]]


def _shell(pid: int, *lines: str) -> str:
    words = [*_enter(pid), "sh", "-ec", "\n".join(lines)]
    result = subprocess.run(words, capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"{lines}: {result.stderr}"
    return result.stdout
