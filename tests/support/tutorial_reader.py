"""Follows a tutorial on two hosts, with the commands and files that it shows."""

from __future__ import annotations

import re
import shlex
import shutil
import signal
from pathlib import Path

import pytest

from tests.support.manual import Tutorial, blocks, save_files
from tests.support.private_network import Command, Host

CODE = r"(?<=coterie join )\d+-[a-z]+-[a-z]+"


class Reader:
    """Runs a tutorial's commands in order. A test names only the first words of each one."""

    def __init__(self, page: Tutorial | Path, first: Host, second: Host) -> None:
        self.page, self.first, self.second = page, first, second
        self.remaining = "".join(blocks(page, "sh")).splitlines()
        save_files(page)

    def take(self, start: str) -> str:
        line = self.remaining.pop(0)
        assert line.startswith(start), f"The next command in {self.page.name} is: {line}"
        return line

    def start(self, start: str, options: str = "") -> Command:
        """Start the next command on the first host. `options` are added to shorten a run."""
        program, *words = shlex.split(f"{self.take(start)}\n{options}", comments=True)
        return {"coterie": self.first.start, "python": self.first.python}[program](*words)

    def run(self, start: str, options: str = "") -> str:
        return finish(self.start(start, options))

    def cd(self) -> None:
        self.first.subfolder = self.take("cd ").removeprefix("cd ")

    def join(self, inviting: Command) -> Command:
        """Start the next command on the second host, with the code that was really printed."""
        line = re.sub(CODE, inviting.await_output(CODE)[0], self.take("coterie join"))
        return self.second.start(*shlex.split(line, comments=True)[1:])

    def request(self, server: Command, line: str = "") -> str:
        """Send the page's next request or the given one, and then stop the server."""
        server.await_output(r"http://127\.0\.0\.1:8080")
        response = self.curl(line or self.take("curl"))
        server.process.send_signal(signal.SIGINT)
        server.wait()
        return response

    def curl(self, line: str) -> str:
        """Repeat a request on the first host until its server is ready."""
        if not shutil.which("curl"):
            self.remaining.clear()
            pytest.skip("This test needs curl.")
        patiently = (
            "-sS --fail-with-body --noproxy '*' --retry 120 --retry-delay 1 --retry-connrefused"
        )
        folder = shlex.quote(str(self.first.folder))
        return self.first.shell(f"cd {folder}", f"{line} {patiently}")


def finish(command: Command) -> str:
    """Wait for a command to succeed, and return its output."""
    assert command.wait() == 0, command.output
    return command.output
