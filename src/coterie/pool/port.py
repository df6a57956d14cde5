"""The pool's port, at which machines pair, report their devices and receive assignments."""

from __future__ import annotations

import errno
import json
import math
import os
import secrets
import shlex
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from filelock import FileLock, Timeout

from coterie.cluster.transport.control.admission import MAX_NAME_LENGTH
from coterie.cluster.transport.control.port_forwarder import (
    INVITING_PORT,
    PAIRING_PORT_VARIABLE,
    PortForwarder,
)
from coterie.cluster.transport.pairing.assignments import Assignment, DeviceState
from coterie.cluster.transport.pairing.exchange import Grant, Identity, Request
from coterie.cluster.transport.pairing.inviter import InvitationState
from coterie.cluster.transport.pairing.pool_inviter import PoolInviter
from coterie.cluster.transport.pairing.server import PairingServer
from coterie.cluster.transport.pairing.store import PairingStore, StoredPairing
from coterie.cluster.transport.pairing.tls import PinnedKeys
from coterie.errors import JobError
from coterie.machine.compute.gpu_use import YIELD_ABOVE, check_share
from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.network.addresses import (
    is_loopback,
    listen_on,
    parse_listen_address,
    split_host_port,
)
from coterie.machine.network.interfaces import reachable_endpoint
from coterie.machine.processes.child_process import last_log_line, start_process
from coterie.machine.processes.python_command import module_command
from coterie.pool.decision.eligibility import Site
from coterie.pool.hosts.records import Hosts
from coterie.pool.lending.own_machine import LOCK_FILE
from coterie.pool.versions import differs

DEFAULT_LISTEN = f"*:{INVITING_PORT}"
BIND_TIMEOUT_S = 2.0  # A pool that has just been killed may still have the port.
MAX_HELD_RESPONSES = 16  # Each occupies one of the connections that the port accepts.
OWN_COMMAND = module_command("coterie.pool.lending.own_machine")
OWN_FOLDER = "machine"
OWN_LOG = "machine.log"
NAMES_FILE = "device-names.json"


class AddressMissing(JobError):
    """This machine lacks the pool's address, which may appear later during its boot."""


@dataclass(frozen=True)
class Machine:
    """A machine that asks the pool for assignments."""

    pairing_id: str
    name: str
    is_own: bool
    devices: Sequence[DeviceState]
    site: Site = field(default_factory=Site)


class PoolPort:
    """Responds to machines in background threads, and keeps the pool's own machine lent.

    Args:
        listen: The HOST:PORT to listen on, or "" for port 7391 on all interfaces.
        folder: The pool's folder.
        assign: Returns a machine's assignments, or None to let it keep what it has.
        tell: Shows a message.
        show_code: Receives the command with which a machine joins, or "" if there is no code.
        yield_above: The share of a GPU's memory above which this machine leaves it to others.
        await_assignment: Briefly waits until a pairing has work, and returns whether it has.
    """

    def __init__(
        self,
        listen: str,
        folder: Path,
        assign: Callable[[Machine], Sequence[Assignment] | None],
        tell: Callable[[str], object],
        show_code: Callable[[str], object],
        yield_above: float = YIELD_ABOVE,
        await_assignment: Callable[[str], bool] = lambda pairing_id: False,
    ) -> None:
        check_share(yield_above)
        self._folder = folder.absolute()
        self._assign = assign
        self._await_assignment = await_assignment
        self._holds = threading.Semaphore(MAX_HELD_RESPONSES)
        self._tell = tell
        self._show_code = show_code
        self._yield_above = yield_above
        self._own_store = PairingStore(self._folder / OWN_FOLDER)
        self._own_process: subprocess.Popen[bytes] | None = None
        self._own_problem = self._direct_endpoint = ""
        self._own = _own_pairing(self._own_store)
        self._names = DeviceNames(self._folder / NAMES_FILE)
        self._store = PairingStore()
        self.hosts = Hosts(self._folder)
        listener = _listen(listen or DEFAULT_LISTEN)
        self._server = PairingServer()
        self._forwarder = PortForwarder(listener, control_port=0)
        os.environ.pop(PAIRING_PORT_VARIABLE)  # Otherwise, the pool's jobs would forward to it too.
        self.endpoint = self._forwarder.endpoint
        until_s = -math.inf if is_loopback(split_host_port(self.endpoint)[0]) else math.inf
        inviter = PoolInviter(
            None,
            tell,
            until_s=until_s,
            store=self._store,
            find_pairing=self._find,
            grant=self._respond,
        )
        self._server.start(inviter, self.endpoint, self._show)

    def keep_own_machine(self) -> None:
        """Start the process that runs the pool's agents on this machine, if it is not running."""
        endpoint = reachable_endpoint(self.endpoint)  # Other agents must reach this machine's.
        self._direct_endpoint = "" if is_loopback(split_host_port(endpoint)[0]) else endpoint
        stored = self._own_store.find("owner", self._own.id)
        changes = {"endpoint": endpoint, "yield_above": self._yield_above}
        if stored and (wanted := stored.model_copy(update=changes)) != stored:
            self._own_store.add(wanted)
        log = self._folder / OWN_LOG
        if self._own_process is not None:
            if (exit_code := self._own_process.poll()) is None:
                return
            self._own_process = None
            if exit_code > 0 and self._own_problem != (problem := last_log_line(log)):
                self._own_problem = problem
                self._tell(f"This machine cannot be lent ({problem}). See {log}.")
        with suppress(Timeout):
            with FileLock(self._own_store.folder / LOCK_FILE, timeout=0, mode=0o600):
                pass
            with log.open("ab") as file:
                self._own_process = start_process(
                    [*OWN_COMMAND, str(self._own_store.folder)],
                    is_detached=True,
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=file,
                )

    def paired_ids(self) -> set[str]:
        """Return the IDs of the pairings that may work for the pool."""
        paired = {each.id for each in self._store.pairings("agent")}
        return {self._own.id, *paired, *(each.id for each in self.hosts.all())}

    def close(self) -> None:
        """Stop responding. Machines keep their work."""
        self._forwarder.close()
        self._server.close()

    def _show(self, state: InvitationState, is_advertised: bool) -> None:
        at = "" if is_advertised else f" --at {shlex.quote(reachable_endpoint(self.endpoint))}"
        self._show_code(f"coterie join {state.code} --stay --accept-code{at}" if state.code else "")
        if state.is_locked:
            self._tell(
                "Too many attempts have failed, so the pool no longer accepts codes. Restart it to "
                "add machines. Its jobs continue meanwhile."
            )

    def _find(self, pairing_id: str) -> StoredPairing | None:
        if pairing_id == self._own.id:
            return self._own
        return host.pairing if (host := self.hosts.with_id(pairing_id)) else None

    def _respond(self, pairing: StoredPairing, request: Request) -> Grant:
        """Hold the response to an idle machine, so that it hears of a job without polling."""
        grant = self._grant(pairing, request)
        is_idle = not any(each.run_id or each.held for each in request.devices)
        if not (is_idle and grant.assignments == [] and self._holds.acquire(blocking=False)):
            return grant
        try:
            has_work = self._await_assignment(pairing.id)
        finally:
            self._holds.release()
        return self._grant(pairing, request) if has_work else grant

    def _grant(self, pairing: StoredPairing, request: Request) -> Grant:
        is_own = pairing.id == self._own.id
        peer = pairing.peer
        owner = "own" if is_own else f"{peer.machine_id[:16]}-{peer.key_id}"
        if host := self.hosts.with_id(pairing.id):
            owner = f"added-{host.name}"
        elif not (is_own or self._store.find("agent", pairing.id)):  # It has just been removed.
            return Grant(refusal="unknown")
        names = {each.name: self._names.find(owner, each.name) for each in request.devices}
        devices = [each.model_copy(update={"name": names[each.name]}) for each in request.devices]
        name = self._names.find(owner, request.machine.name)
        version = request.version if differs(request.version) else ""
        site = Site(name, other_version=version)
        if host:
            site = Site(host.name, host.destination, host.is_rented, version)
        assigned = self._assign(Machine(pairing.id, name, is_own, devices, site))
        local = {unique: local for local, unique in names.items()}
        paths = {} if is_own else {"folder": "", "root": ""}
        assignments = [
            each.model_copy(update={"device": local[each.device], "agent": each.device, **paths})
            for each in assigned or ()
            if each.device in local
        ]
        return Grant(
            is_pool=True,
            run_id=self._own.id,
            assignments=None if assigned is None else assignments,
            inviting_ports=[] if is_own or host else self._store.inviting_ports(),
            tunnelled_port=split_host_port(self.endpoint)[1] if host else 0,
            direct_endpoint=self._direct_endpoint if host and not host.is_rented else "",
        )


class DeviceNames:
    """Gives each device a name that no other device of the pool has ever had."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._names: dict[str, str] = {}
        with suppress(OSError, ValueError):
            self._names = json.loads(path.read_bytes())

    def find(self, machine: str, name: str) -> str:
        """Return the pool's name for the device that a machine calls `name`."""
        key = f"{machine}/{name}"
        with self._lock:
            if key not in self._names:
                suffixes = (f"-{number}" if number > 1 else "" for number in count(1))
                choices = (name[: MAX_NAME_LENGTH - len(each)] + each for each in suffixes)
                self._names[key] = next(c for c in choices if c not in self._names.values())
                with suppress(OSError), atomic_write(self._path, is_durable=True) as temporary:
                    temporary.write_text(json.dumps(self._names))
            return self._names[key]


def _own_pairing(store: PairingStore) -> StoredPairing:
    """Return the pool's half of the pairing with its own machine, which is made on first use."""
    if (found := store.pairings("agent")) and store.find("owner", found[0].id):
        return found[0]
    secret = secrets.token_bytes(32)
    keys = PinnedKeys.derive(secret, is_run=True)
    own = StoredPairing(
        id=secrets.token_hex(6), peer=Identity(name="pool"), keys=keys, role="agent"
    )
    machine = {"role": "owner", "keys": PinnedKeys.derive(secret, is_run=False)}
    settings = {"folder": str(store.folder), "arguments": ["--all-gpus"]}
    store.add(own.model_copy(update={**machine, **settings}))
    store.add(own)
    return own


def _listen(address: str) -> socket.socket:
    host, port = parse_listen_address(address)
    deadline_s = time.monotonic() + BIND_TIMEOUT_S
    while True:
        try:
            return listen_on(host, port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                kind = AddressMissing if error.errno == errno.EADDRNOTAVAIL else JobError
                raise kind(
                    f"The pool cannot listen on {address}: {error.strerror or error}. Choose "
                    "another address with --listen HOST:PORT."
                ) from None
        if time.monotonic() > deadline_s:
            raise JobError(
                f"Port {port} is in use, probably by another pool or by a run with --invite. Stop "
                "that program, or choose another port with --listen HOST:PORT."
            )
        time.sleep(0.1)
