"""Installs, starts and removes Coterie on an added machine.

This file runs there by itself, and has only the standard library until Coterie is installed. The
machine's folder has one environment for each installation, and a link to the current one.
"""

from __future__ import annotations

import base64
import io
import json
import os
import random
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import venv
import zipfile
from contextlib import ExitStack, suppress
from importlib import metadata
from pathlib import Path
from typing import IO, Any

MARK = "coterie-host: "  # Login scripts may print other lines.
CURRENT = "current"
COMMAND_LINK = "~/.local/bin/coterie"
SCRIPT = "on_host.py"
LENDER = "coterie.pool.lending.added_machine"
FIRST_PORTS = range(20_000, 32_000, 100)  # below those of outgoing connections
HEARTBEAT_S = 1.0
LOGIN_TIMEOUT_S = 60.0
INSTALLER_VARIABLES = re.compile(
    r"(PIP|UV)_\w+|(?i:(http|https|all|no)_proxy)|SSL_CERT_(FILE|DIR)|(REQUESTS|CURL)_CA_BUNDLE"
)
SYNONYMS = (
    ("PIP_INDEX_URL", "UV_INDEX_URL", "UV_DEFAULT_INDEX"),
    ("HTTP_PROXY", "http_proxy"),
    ("HTTPS_PROXY", "https_proxy"),
    ("ALL_PROXY", "all_proxy"),
    ("NO_PROXY", "no_proxy"),
)


def install(folder: str, archive: str, needs: dict[str, Any], settings: dict[str, Any]) -> object:
    """Build an environment above this Python's packages, and make it the current one."""
    home = Path(folder).expanduser().absolute()
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    release = Path(tempfile.mkdtemp(prefix="new-", dir=home))
    python = str(release / "bin/python")
    try:
        venv.create(release, symlinks=True)
        site = next(release.glob("lib/*/site-packages"))
        base_sites = [each for each in sys.path if each]
        lines = (f"import site; site.addsitedir({each!a})\n" for each in base_sites)
        (site / "base.pth").write_text("".join(lines))
        zipfile.ZipFile(io.BytesIO(base64.b64decode(archive))).extractall(site)
        sys.path.insert(0, str(site))
        _add_packages(release, base_sites, _variables(settings), **needs)
        # Jobs build their environments above this one, and need pip's settings too.
        (release / "pip.conf").symlink_to(Path(sys.prefix, "pip.conf"))
        settings["port"] = settings["port"] or _free_ports(settings["num_ports"])
        (release / "settings.json").write_text(json.dumps(settings))
        machine_id = _output(python, "-P", "-m", LENDER, "prepare").split()[-1]
        if refusal := settings["refusals"].get(machine_id):
            sys.exit(refusal)
        shutil.copy(site / "coterie/machine" / SCRIPT, release)
        release = release.rename(home / release.name.replace("new-", "release-", 1))
    except BaseException:
        shutil.rmtree(release if (home / CURRENT).exists() else home, ignore_errors=True)
        raise
    (release / CURRENT).symlink_to(release.name)
    (release / CURRENT).replace(home / CURRENT)
    command = shlex.join([str(home / CURRENT / "bin/python"), "-P", "-m", "coterie.cli"])
    for path in (home / "coterie", release / "bin/coterie"):
        path.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        path.chmod(0o700)
    with suppress(OSError):  # An existing command stays, and `pause` works with either.
        if home.is_relative_to(Path.home() / ".local"):
            (link := Path(COMMAND_LINK).expanduser()).parent.mkdir(exist_ok=True)
            link.symlink_to(home / "coterie")
    return {"folder": str(home), "port": settings["port"], "machine_id": machine_id}


def _add_packages(
    release: Path,
    base_sites: list[str],
    variables: dict[str, str],
    required: list[str],
    versions: dict[str, str],
) -> None:
    """Add what the machine lacks, in the pool's versions if they exist for this Python."""
    from coterie.machine.dependencies.installer import Installer, InstallError

    installer = Installer(release, base_sites, variables, cache=release.with_name("downloads"))
    limits = []
    if numpy := _version("numpy"):  # The machine's compiled packages may depend on this one.
        limits.append(f"numpy<{int(numpy.partition('.')[0]) + 1}")
    pins = [f"{name}=={version}" for name, version in versions.items() if not _version(name)]
    with suppress(InstallError):
        installer.install(required, limits + pins)
        return
    try:
        installer.install(required, limits)
    except InstallError as error:
        sys.exit(
            f"{error}. Check that pip or uv can install packages there, or pass an index with "
            "`coterie pool add --env PIP_INDEX_URL=URL`."
        )


def _variables(settings: dict[str, Any]) -> dict[str, str]:
    """Return the machine's variables, followed by those that the user has passed for it.

    Indexes and proxies are often set in a profile, which the shell of an SSH command does not read.
    """
    program = f"import json, os; print('\\n{MARK}' + json.dumps(dict(os.environ)))"
    command = shlex.join([sys.executable, "-I", "-S", "-c", program])
    login = {}
    # A pipe would stay open if the profile starts a daemon.
    with tempfile.TemporaryFile() as output:
        with suppress(OSError, subprocess.TimeoutExpired):
            subprocess.run(
                [os.environ.get("SHELL", "sh"), "-lic", command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
                timeout=LOGIN_TIMEOUT_S,
            )
        output.seek(0)
        if found := re.search(f"^{MARK}(.*)".encode(), output.read(), re.MULTILINE):
            login = json.loads(found[1])
    kept = {name: value for name, value in login.items() if INSTALLER_VARIABLES.fullmatch(name)}
    return _override({**os.environ, **kept}, settings["variables"])


def _override(own: dict[str, str], passed: dict[str, str]) -> dict[str, str]:
    """Apply the passed variables, also where the machine has the same setting by another name."""
    variables = dict(own)
    for names in SYNONYMS:
        values = [passed[name] for name in names if passed.get(name)]
        if values:
            variables |= {name: values[0] for name in names if name in own}
    return variables | passed


def _version(name: str) -> str:
    with suppress(metadata.PackageNotFoundError):
        return metadata.version(name)
    return ""


def _output(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, errors="replace")
    if result.returncode:
        error = result.stderr.strip().rpartition("\n")[2].rstrip(".") or "Python has crashed"
        sys.exit(f"{error}.")
    return result.stdout


def _free_ports(count: int) -> int:
    for first in random.sample(FIRST_PORTS, len(FIRST_PORTS)):
        with suppress(OSError), ExitStack() as stack:
            for port in range(first, first + count):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
            return first
    sys.exit(f"The machine has no {count} free ports in a row.")


def remove(folder: str, is_forced: bool) -> None:
    """Let the machine's agents save and leave, and delete its folder."""
    if not (home := Path(folder)).exists():
        return
    for mark in home.glob("workspaces/*.unsent"):
        if not is_forced:
            sys.exit(
                f"A job could not send its files, which are in {mark.with_suffix('')}. Copy what "
                "you need, and add --force."
            )
    (home / CURRENT).unlink(missing_ok=True)  # The lending process ends when it sees this.
    with (home / "lender.lock").open("a") as lock:
        while not _take(lock):
            time.sleep(0.1)
        shutil.rmtree(home)
    with suppress(OSError):
        if (link := Path(COMMAND_LINK).expanduser()).readlink() == home / "coterie":
            link.unlink()
    with suppress(OSError):
        home.parent.rmdir()


def attach(home: Path) -> None:
    """Start the lending process unless it runs, and keep the tunnel open until it has ended."""
    log = home / "machine.log"
    with (home / "session.lock").open("a+") as session:
        _replace_session(session)
        with (home / "lender.lock").open("a") as lock, log.open("ab") as output:
            if _take(lock):
                release = (home / CURRENT).resolve(strict=True)
                for each in {*home.glob("release-*")} - {release}:
                    shutil.rmtree(each, ignore_errors=True)
                settings = json.loads((release / "settings.json").read_bytes())
                subprocess.Popen(
                    [release / "bin/python", "-P", "-m", LENDER, "lend"],
                    env=_variables(settings),
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    pass_fds=[lock.fileno()],
                    start_new_session=True,
                )
        print(f"\n{MARK}attached", file=sys.stderr, flush=True)
        with (home / "lender.lock").open("a") as lock:
            while not _take(lock):
                print(flush=True)  # Only by sending does the server notice a lost connection.
                time.sleep(HEARTBEAT_S)
    sys.exit(log.read_text(errors="replace").strip().rpartition("\n")[2])


def _replace_session(session: IO[str]) -> None:
    """End the session of a connection that broke silently, because it still has the ports."""
    import psutil

    while not _take(session):
        session.seek(0)
        with suppress(ValueError, psutil.Error):
            earlier = psutil.Process(int(session.read()))
            if earlier.cmdline() == psutil.Process().cmdline():
                # OpenSSH has one process for each connection, but other servers may share theirs.
                server = earlier.parent()
                earlier.kill()
                if server and server.pid != 1 and server.name() in ("sshd", "sshd-session"):
                    server.terminate()
        time.sleep(0.1)
    session.truncate(0)
    print(os.getpid(), file=session, flush=True)


def _take(file: IO[str]) -> bool:
    import fcntl

    with suppress(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


if __name__ == "__main__" and sys.argv[1:]:
    attach(Path(sys.argv[1]).resolve())
