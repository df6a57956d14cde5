"""Gives a host of an isolated testbed its own name, boot ID and disk."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import uuid
from contextlib import suppress
from pathlib import Path

from benchmarks.testbed.leftovers import MARK
from benchmarks.testbed.links import BedError

DISK = Path("/run/coterie-testbed")  # Each host mounts its own disk on this empty folder.
DISK_BYTES = 4 << 30
CHUNK_BYTES = 1 << 20
SET_UP = """
hostname "$1"
mount -t tmpfs -o size="$3" none "$2"
mount -t tmpfs none /dev/shm
mkdir "$2/$1" && cd "$2/$1" && mkdir home tmp work
echo "$4" > boot_id && mount --bind boot_id /proc/sys/kernel/random/boot_id
printf '127.0.0.1 localhost\\n127.0.1.1 %s\\n' "$1" > hosts && mount --bind hosts /etc/hosts
echo ready
read -r end
"""


class Machine:
    """The namespaces for a host's name and files. They vanish with the host's last process."""

    def __init__(self, bed: str, name: str) -> None:
        DISK.mkdir(exist_ok=True)
        words = [name, str(DISK), str(DISK_BYTES), str(uuid.uuid4())]
        self._holder = subprocess.Popen(
            ["unshare", "--uts", "--mount", "sh", "-ec", SET_UP, "sh", *words],
            env={"PATH": os.environ["PATH"], MARK: bed},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        assert self._holder.stdout is not None
        if self._holder.stdout.readline() != b"ready\n":
            raise BedError(f"The host {name} could not be created. See the output above.")
        self._own = DISK / name
        self._seen = Path(f"/proc/{self._holder.pid}/root{self._own}")
        self.folder, self.home = self._seen / "work", self._seen / "home"

    def enter(self) -> list[str]:
        """Return the command prefix that runs a program in the host's working folder."""
        spaces = ["nsenter", f"--target={self._holder.pid}", "--uts", "--mount"]
        return [*spaces, "env", "-C", str(self._own / "work")]

    def environment(self) -> dict[str, str]:
        return {"HOME": str(self._own / "home"), "TMPDIR": str(self._own / "tmp")}

    def fill_disk(self) -> None:
        """Shrink the disk to a little more than its files, and fill the rest with one file."""
        usage = os.statvfs(self._seen)
        self._resize((usage.f_blocks - usage.f_bfree) * usage.f_frsize + 16 * CHUNK_BYTES)
        try:
            with (self._seen / "ballast").open("ab", buffering=0) as ballast:
                while True:
                    ballast.write(bytes(CHUNK_BYTES))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise

    def free_disk(self) -> None:
        self._resize(DISK_BYTES)
        (self._seen / "ballast").unlink(missing_ok=True)

    def signal_programs(self, number: signal.Signals) -> None:
        """Send a signal to every process of the host, including those that start meanwhile."""
        signalled = {self._holder.pid}
        while pids := self._pids() - signalled:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
            signalled |= pids

    def await_end(self) -> None:
        self._holder.communicate()

    def _pids(self) -> set[int]:
        own, pids = os.readlink(f"/proc/{self._holder.pid}/ns/uts"), set()
        for name in filter(str.isdecimal, os.listdir("/proc")):
            with suppress(OSError):
                if os.readlink(f"/proc/{name}/ns/uts") == own:
                    pids.add(int(name))
        return pids

    def _resize(self, num_bytes: int) -> None:
        words = ["mount", "-o", f"remount,size={num_bytes}", str(DISK)]
        subprocess.run([*self.enter(), *words], check=True)
