"""Adds, upgrades and removes a machine."""

from __future__ import annotations

import base64
import io
import shutil
import socket
import time
import zipfile
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any

import psutil
from packaging.requirements import Requirement

import coterie
from coterie.cluster.transport.control.admission import to_agent_name
from coterie.cluster.transport.pairing.store import PairingStore
from coterie.errors import JobError
from coterie.machine.host.identity import machine_id
from coterie.pool.decision.eligibility import Site
from coterie.pool.hosts import ssh
from coterie.pool.hosts.records import Host, Hosts
from coterie.pool.hosts.tunnels import find_tunnel
from coterie.pool.queue import Queue
from coterie.pool.running_jobs import NUM_PORTS
from coterie.pool.versions import await_restart, pool_problem

DEFAULT_FOLDER = "~/.local/share/coterie"
PROBLEM_S = 15.0  # The tunnel may fail briefly while the machine changes to a new installation.
POLL_S = 0.2


def check_pool(queue: Queue) -> None:
    """Raise JobError unless a pool is running that can take machines with this version."""
    await_restart(queue)
    if not queue.has_pool():
        raise JobError("No pool is running. Start one with `coterie pool`, and try again.")
    if queue.is_on_ray():
        raise JobError("This pool uses the nodes of a Ray cluster. Add the machine to that.")
    if problem := pool_problem(queue):
        raise JobError(problem)


def complete(queue: Queue, wanted: Host) -> Host:
    """Return the record for a machine, which keeps its place and keys if it was added before."""
    for known in Hosts(queue.folder).all():
        if known.name == wanted.name and known.destination == wanted.destination:
            kept = known.model_dump(include={"id", "secret", "folder", "port"})
            kept["python"] = wanted.python or known.python
            if known.is_rented and not wanted.is_rented:
                raise JobError(f"{known.name} is rented. Repeat --rented, or remove it first.")
            return wanted.model_copy(update=kept)
        if known.name == wanted.name or known.destination == wanted.destination:
            raise JobError(
                f"{known.destination} is already in the pool as {known.name}. Choose the name with "
                f"--name, or first run: coterie pool remove {known.name}"
            )
    paired = [each for each in queue.devices() if not Site(**each["site"]).host]
    if any(each["name"] == wanted.name for each in paired):
        raise JobError(f"The pool already has a machine named {wanted.name}. Add --name NAME.")
    folder = f"{wanted.folder or DEFAULT_FOLDER}/pool-{wanted.id}"
    return wanted.model_copy(update={"folder": folder})


def install(queue: Queue, host: Host) -> Host:
    """Install this version of Coterie on a machine, and tell the pool about it."""
    hosts = Hosts(queue.folder)
    host = host.model_copy(update={"python": ssh.find_python(host)})
    torch, needs = _needs()
    settings = host.model_dump() | {
        "num_ports": NUM_PORTS + 1,
        "owner": to_agent_name(socket.gethostname()),
        "torch": torch,
        "refusals": _refusals(hosts, host),
    }
    found = ssh.call(host, "install", host.folder, _archive(), needs, settings)
    values = {key: found[key] for key in ("folder", "port", "machine_id")}
    values |= {"version": coterie.__version__, "installed_s": time.time()}
    host = Host.model_validate(host.model_dump() | values)
    hosts.path(host, ".problem").unlink(missing_ok=True)
    hosts.save(host)
    return host


def _needs() -> tuple[str, dict[str, Any]]:
    """Return the versions of PyTorch that Coterie supports, and its other dependencies."""
    parsed = [Requirement(each) for each in metadata.requires("coterie") or ()]
    required = {each.name: each for each in parsed if not each.marker}
    torch = str(required.pop("torch").specifier)
    versions = {name: metadata.version(name) for name in required}
    return torch, {"required": [*map(str, required.values())], "versions": versions}


def _archive() -> str:
    package = Path(coterie.__file__).parent
    with zipfile.ZipFile(buffer := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for path in package.rglob("*"):
            if path.is_file() and path.suffix != ".pyc":
                archive.writestr(path.relative_to(package.parent).as_posix(), path.read_bytes())
        lines = ["Metadata-Version: 2.1", "Name: coterie", f"Version: {coterie.__version__}"]
        lines += [f"Requires-Dist: {each}" for each in metadata.requires("coterie") or ()]
        archive.writestr(f"coterie-{coterie.__version__}.dist-info/METADATA", "\n".join(lines))
    return base64.b64encode(buffer.getvalue()).decode()


def _refusals(hosts: Hosts, host: Host) -> dict[str, str]:
    """Return a message for each machine whose devices the pool would otherwise have twice."""
    refusals = {
        each.peer.key_id: f"It is already paired. First run `coterie pairings --revoke {each.id}`."
        for each in PairingStore().pairings("agent")
    }
    for other in hosts.all():
        if other.id != host.id:
            refusals[other.machine_id] = f"It is already in the pool as {other.name}."
    return refusals | {machine_id(): "This is the pool's own machine, which it already uses."}


def await_devices(queue: Queue, host: Host) -> list[dict[str, Any]]:
    """Return the devices of a machine once it has reported them, or raise why it cannot."""
    failing_s = 0.0
    while not (found := [d for d in _devices_of(queue, host) if d["is_present"]]):
        problem = Hosts(queue.folder).problem(host) if queue.has_pool() else "The pool has stopped."
        if problem and (failing_s := failing_s + POLL_S) > PROBLEM_S:
            raise JobError(
                f"Coterie is installed on {host.name}, but the machine has not joined: "
                f"{problem.rstrip('.')}. The pool keeps trying until you run: coterie pool remove "
                f"{host.name}"
            )
        time.sleep(POLL_S)
    return found


def _devices_of(queue: Queue, host: Host) -> list[dict[str, Any]]:
    return [each for each in queue.devices() if each["pairing_id"] == host.id]


def remove(queue: Queue, host: Host, is_forced: bool) -> str:
    """Take a machine out of the pool, and return why its folder remains, or ""."""
    working = {each["job"] for each in _devices_of(queue, host)}
    for entry in queue.active():
        if entry.id in working and entry.state == "running" and not is_forced:
            raise JobError(
                f"{host.name} works for {entry.name}. Wait for that job or stop it, or add --force "
                "to restart it elsewhere."
            )
    problem = ""
    try:
        ssh.call(host, "remove", host.folder, is_forced)
    except JobError as error:
        if not (is_forced or isinstance(error, ssh.Unreachable)):
            raise
        problem = str(error)
    hosts = Hosts(queue.folder)
    hosts.path(host).unlink()
    with suppress(psutil.Error):
        if tunnel := find_tunnel(hosts, host):
            tunnel.terminate()
    for suffix in (".pid", ".log", ".problem"):
        with suppress(OSError):
            hosts.path(host, suffix).unlink()
    shutil.rmtree(hosts.path(host, ".ssh"), ignore_errors=True)
    return problem
