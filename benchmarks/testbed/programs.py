"""Follows the output of a program that runs on a host."""

from __future__ import annotations

import re
import subprocess
import threading
import time

from benchmarks.testbed.links import BedError

TIMEOUT_S = 300.0
CODE = r"coterie join (\d+-[a-z]+-[a-z]+)"


class Program:
    """A running command. `lines` holds its output, each line with its `time.monotonic()`."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.lines: list[tuple[float, str]] = []
        self._used_codes: list[str] = []
        self._has_ended = False
        self._changed = threading.Condition()
        threading.Thread(target=self._read, daemon=True).start()

    def text(self, since_s: float = 0.0) -> str:
        return "\n".join(line for at_s, line in self.lines if at_s >= since_s)

    def expect(
        self, pattern: str, timeout_s: float = TIMEOUT_S, since_s: float = 0.0
    ) -> re.Match[str] | None:
        """Wait for a pattern, and return its first match. Return None after a time-out or exit."""

        def search() -> re.Match[str] | None:
            return re.search(pattern, self.text(since_s))

        with self._changed:
            self._changed.wait_for(lambda: self._has_ended or search(), timeout_s)
            return search()

    def code(self, timeout_s: float = TIMEOUT_S) -> str:
        """Wait for an invitation code, and return the newest one."""
        if not self.expect(CODE, timeout_s):
            raise BedError(f"The program printed no code. Check its output:\n{self.text()}")
        return str(re.findall(CODE, self.text())[-1])

    def unused_code(self, timeout_s: float = TIMEOUT_S) -> str:
        """Wait for an invitation code that this method has not returned before."""
        used = "".join(f"(?!coterie join {code})" for code in self._used_codes)
        if not (found := self.expect(used + CODE, timeout_s)):
            raise BedError(f"The program printed no new code. Check its output:\n{self.text()}")
        self._used_codes.append(found[1])
        return found[1]

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as output:
            for line in output:
                with self._changed:
                    self.lines.append((time.monotonic(), line.rstrip()))
                    self._changed.notify_all()
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()
