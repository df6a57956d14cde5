"""Keeps the user's own forwards out of a tunnel, where jobs could reach the forwarded services.

`ClearAllForwardings` would clear the tunnel's forwards too, and Windows cannot add them later
through a control socket. The tunnel therefore reads a copy of the configuration without forwards.
"""

from __future__ import annotations

import getpass
import glob
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from coterie.errors import JobError
from coterie.pool.hosts.ssh import ssh_command

FORWARDS = ("localforward", "remoteforward", "dynamicforward")
TIMEOUT_S = 30.0  # `Match exec` and `CanonicalizeHostname` may use the network.
LINE = re.compile(r'\s*"?(\w*)"?[\s=]*(.*)')


def options_without_forwards(destination: str, options: Sequence[str], folder: Path) -> list[str]:
    """Return the options with which `ssh` has all of the user's settings except for forwards.

    This may replace the contents of `folder`. Start `ssh` in the parent of that folder.

    Raises:
        JobError: `ssh` cannot read its configuration, or would have other settings with the copy.
    """
    settings = _settings(destination, options, folder.parent)
    wanted = [line for line in settings if line.partition(" ")[0] not in FORWARDS]
    if wanted == settings:
        return [*options]
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)
    includes = [_include_copy(path, path.parent, folder) for path in _files() if path.is_file()]
    top = _write(includes, folder)
    # The path is relative because `ssh` passes it to a jump host's command without quotes.
    options = [*options, "-F", top.relative_to(folder.parent).as_posix()]
    if _settings(destination, options, folder.parent) != wanted:
        raise JobError(
            f"Your SSH configuration forwards ports for {destination}, and the pool cannot leave "
            "them out of its tunnel. Add the machine by an alias that has no forwards."
        )
    return options


def _files() -> list[Path]:
    system = Path("/etc")
    if sys.platform == "win32":
        system = Path(os.environ.get("PROGRAMDATA", r"C:\ProgramData"))
    home = Path(os.path.expanduser(f"~{getpass.getuser()}"))  # `ssh` ignores $HOME here.
    return [home / ".ssh/config", system / "ssh/ssh_config"]


def _settings(destination: str, options: Sequence[str], working_folder: Path) -> list[str]:
    """Return the settings that `ssh` would use, without connecting."""
    command = ssh_command(destination, [], "-G", *options)
    try:
        result = subprocess.run(
            command, input=b"", capture_output=True, cwd=working_folder, timeout=TIMEOUT_S
        )
    except subprocess.TimeoutExpired:
        raise JobError(f"`ssh -G {destination}` hangs. Check your SSH configuration.") from None
    if result.returncode:
        error = result.stderr.decode(errors="replace").strip().partition("\n")[0].rstrip(".\r")
        raise JobError(f"{error}. Check your SSH configuration.")
    return result.stdout.decode(errors="replace").splitlines()


def _include_copy(path: Path, base: Path, folder: Path) -> str:
    """Copy a file and those that it includes, and return the line that includes the copy.

    Relative paths start at `base`. Each file needs its own copy, because a `Host` block ends with
    its file.
    """
    lines = []
    for line in path.read_text("utf-8-sig", errors="surrogateescape").split("\n"):
        keyword, arguments = LINE.findall(line)[0]
        if keyword.lower() == "include":
            lines += [_include_copy(each, base, folder) for each in _included(arguments, base)]
        elif keyword.lower() not in FORWARDS:
            lines.append(line)
    copy = _write(lines, folder)
    return f'Include "{copy.as_posix()}"'


def _included(arguments: str, base: Path) -> list[Path]:
    if sys.platform == "win32":
        arguments = arguments.replace("\\", "/")
    found = []
    for pattern in shlex.split(re.sub(r"(^|\s)#.*", "", arguments)):
        names = glob.glob(os.path.expanduser(pattern), root_dir=base)
        found += [base / name for name in sorted(names) if (base / name).is_file()]
    return found


def _write(lines: list[str], folder: Path) -> Path:
    descriptor, name = tempfile.mkstemp(dir=folder)  # `ssh` refuses a file that others can write.
    with open(descriptor, "w", encoding="utf-8", errors="surrogateescape") as file:
        file.writelines(f"{line}\n" for line in lines)
    return Path(name)
