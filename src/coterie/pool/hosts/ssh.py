"""Runs programs on an added machine with the system's `ssh`, its configuration and host keys."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from coterie.errors import JobError
from coterie.machine import on_host
from coterie.pool.hosts.records import Host

EXIT_SSH_FAILED = 255
OPTIONS = (
    *("ConnectTimeout=20", "ServerAliveInterval=5", "ServerAliveCountMax=4", "LogLevel=INFO"),
    *("ControlPath=none", "RemoteCommand=none", "ExitOnForwardFailure=no"),
    *("ForwardAgent=no", "ForwardX11=no"),  # Jobs run there, and must not use the user's keys.
    "Tunnel=no",
    *("PasswordAuthentication=no", "KbdInteractiveAuthentication=no"),
)
# Conda and pyenv are usually set up only in interactive shells.
FIND_PYTHON = """
try() {{ "$1" -c '
import importlib.util, sys
sys.path[:] = filter(None, sys.path)
assert sys.version_info >= (3, 14) and importlib.util.find_spec("torch")
print("\\n{mark}" + sys.executable)' </dev/null 2>/dev/null && exit; }}
given={given}
if [ -n "$given" ]; then try "$given"; exit 0; fi
try python3
try python
try "$("$SHELL" -lic 'command -v python3' </dev/null 2>/dev/null | grep '^/' | tail -n 1)"
try /opt/conda/bin/python
exit 0
"""


class Unreachable(JobError):
    """`ssh` itself has failed."""


def ssh_command(destination: str, words: Sequence[str], *options: str) -> list[str]:
    if (ssh := shutil.which("ssh")) is None:
        raise JobError("This machine has no `ssh`. Install the OpenSSH client.")
    options = (*options, *(f"-o{each}" for each in OPTIONS))
    return [ssh, "-T", *options, "--", destination, f"exec {shlex.join(words)}"]


def find_python(host: Host) -> str:
    """Return the path of an interpreter with PyTorch on a machine."""
    given = shlex.quote(host.python)
    if host.python.startswith("~/"):
        given = f'"$HOME"/{shlex.quote(host.python[2:])}'
    advice = "It needs a POSIX shell. On Windows, use WSL or `coterie join --stay`."
    if found := _run(host, ["sh"], FIND_PYTHON.format(mark=on_host.MARK, given=given), advice):
        return found
    place = f"at {host.python}" if host.python else "on its search path"
    raise JobError(
        f"{host.name} has no Python 3.14 or newer with PyTorch {place}. Give the path of one with "
        "`coterie pool add --python PATH`."
    )


def call(host: Host, function: str, *arguments: object) -> Any:
    """Call a function of `on_host` there. Arguments go through stdin, where others cannot look."""
    result = f"{function}(*json.loads({json.dumps(arguments)!r}))"
    source = Path(on_host.__file__).read_text("utf-8")
    program = f"{source}\nprint('\\n' + MARK + json.dumps({result}))"
    return json.loads(_run(host, [host.python, "-P", "-"], program))


def _run(host: Host, words: Sequence[str], program: str, advice: str = "") -> str:
    options = ["-oClearAllForwardings=yes"]
    if not (sys.stdin and sys.stdin.isatty()):  # In a terminal, ssh may ask about a new host key.
        options.append("-oBatchMode=yes")
    command = ssh_command(host.destination, words, *options)
    result = subprocess.run(command, input=program.encode(), capture_output=True)
    error = result.stderr.decode(errors="replace").strip().rpartition("\n")[2].rstrip(".")
    if result.returncode == EXIT_SSH_FAILED:
        raise Unreachable(
            f"Cannot connect to {host.name}: {error}. Check that `ssh {host.destination}` logs in "
            "with a key, and asks nothing."
        )
    if result.returncode:
        raise JobError(f"On {host.name}: {error}. {advice}".strip())
    return result.stdout.decode(errors="replace").partition(on_host.MARK)[2].partition("\n")[0]
