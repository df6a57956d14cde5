"""The parts of `coterie join` that use an invitation code or a stored pairing."""

from __future__ import annotations

import math
import signal
import sys
import time
from functools import cache, partial
from pathlib import Path

from coterie.cli.machines.pairings import describe_pairing
from coterie.cluster.transport.connection.multicast import find_run
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.pairing.codes import Code
from coterie.cluster.transport.pairing.exchange import Grant, Identity, Refused, Request
from coterie.cluster.transport.pairing.redeem import SEARCH_S, OnWait, discover_and_redeem, redeem
from coterie.cluster.transport.pairing.store import PairingStore, RedeemedCode, StoredPairing
from coterie.cluster.transport.pairing.tls import OwnKey, PinnedKeys
from coterie.errors import JoinError
from coterie.launch.display.waiting import wait_until
from coterie.machine.host import upgrade
from coterie.machine.host.identity import machine_id
from coterie.machine.network.addresses import is_listening
from coterie.pool.lending.stay import StayingMachine
from coterie.runs.log.event_log import WARNING_PREFIX

INSTALLING_S = 3.0
ACCEPTS_CODE = (
    "With --accept-code, everyone who can start runs or submit jobs there can run any code on this "
    "machine, as your user. To take the machine back for a while, run: coterie pause"
)
REFUSES_CODE = (
    "Without --accept-code, this machine runs only built-in tasks and code of which it has a copy. "
    "To take it back for a while, run: coterie pause"
)
STORES_SAMPLES = (
    "Runs may store samples on this machine's disk, where its other users cannot read them. They "
    "disappear with the run, unless its owner passes --keep-samples. `coterie cache` lists those."
)


def obtain_key(
    text: str, at: str, name: str, waits: bool, on_wait: OnWait = lambda workload: None
) -> RedeemedCode:
    """Redeem a code, or return what this machine has already received for it."""
    code = Code.parse(text)
    store = PairingStore()
    if known := store.redeemed(code):
        if not known.key:
            raise Refused("stay")
        endpoint = at or _find_again(known)
        # A guest reports an unreachable federation itself, and an edge guest works without it.
        if not (known.is_guest or waits or is_listening(endpoint)):
            raise JoinError(
                f"This code belongs to a run at {endpoint} that has ended or is unreachable. A new "
                "or resumed run prints a new code."
            )
        print("Using the key that this machine received for this code. A new run has a new code.")
        return known.model_copy(update={"endpoint": endpoint})
    endpoint, grant = _redeem(code, at, Request(machine=Identity(name=name)), waits, on_wait)
    redeemed = RedeemedCode(endpoint=endpoint, key=grant.key, is_guest=grant.is_guest)
    try:
        store.remember(code, redeemed)
        print("The code was accepted. This machine can use it again to return to this run.")
    except JoinError as error:
        print(f"{WARNING_PREFIX}Joining again will need a new code. {error}", file=sys.stderr)
    return redeemed


def _find_again(known: RedeemedCode) -> str:
    """Return the endpoint of a run that may have moved since its code was used."""
    if is_listening(known.endpoint):
        return known.endpoint
    found = find_run(JoinKey.parse(known.key).server_public)
    return next(filter(is_listening, found), known.endpoint)


def pair(text: str, at: str, name: str, waits: bool, arguments: list[str], **rules: object) -> None:
    """Pair this machine with a run's owner. Repeating the code replaces the stored options."""
    code = Code.parse(text)
    store = PairingStore()
    settings: dict[str, object] = {
        "role": "owner",
        "endpoint": at,
        "folder": str(Path.cwd()),
        "arguments": arguments,
    }
    settings |= rules
    known = store.redeemed(code)
    if known and (stored := store.find("owner", known.pairing_id)):
        store.add(stored.model_copy(update=settings))
        return
    own = OwnKey.make(is_run=False)
    request = Request(machine=store.identity(name), certificate=own.certificate)
    endpoint, grant = _redeem(code, at, request, waits)
    if grant.pairing is None:
        raise JoinError("The run has not paired with this machine. Remove --stay.")
    keys = PinnedKeys(own=own, peer_certificate=grant.pairing.certificate)
    store.add(
        StoredPairing.model_validate({**grant.pairing.model_dump(), **settings, "keys": keys})
    )
    store.remember(
        code, RedeemedCode(endpoint=endpoint, key=grant.key, pairing_id=grant.pairing.id)
    )
    print(f"Paired with {grant.pairing.peer.name}. After a reboot, run: coterie join --stay")
    print(ACCEPTS_CODE if "--accept-code" in arguments else REFUSES_CODE)
    print(STORES_SAMPLES)


def _redeem(
    code: Code, at: str, request: Request, waits: bool, on_wait: OnWait = lambda workload: None
) -> tuple[str, Grant]:
    print_once = cache(partial(print, flush=True))

    def wait(workload: str) -> None:
        print_once("The run is still starting. This machine joins as soon as it is ready.")
        on_wait(workload)

    if not at:
        return discover_and_redeem(code, request, math.inf if waits else SEARCH_S, wait)
    if waits:
        wait_until(lambda: is_listening(at), f"a run at {at}")
    return redeem(code, [at], request, wait)


def stay() -> None:
    """Work for the pools and runs of all paired owners until this process is stopped."""
    from filelock import FileLock, Timeout

    store = PairingStore()
    if not (owners := store.pairings("owner")):
        raise JoinError(
            "This machine is not paired with an owner. Start a pool or a run with --invite, and "
            "pass its code: coterie join CODE --stay"
        )
    print(*map(describe_pairing, owners), sep="\n")
    try:
        with FileLock(store.folder / f"stay-{machine_id()}.lock", timeout=0, mode=0o600):
            signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(0))
            print("Waiting for jobs of a pool and runs with --invite. Press Ctrl-C to stop.")
            (machine := StayingMachine(store, partial(print, flush=True))).run()
    except Timeout:
        print("Another process on this machine already joins these runs.")
        return
    if machine.is_retiring:
        print("Restarting with the installed version of Coterie.", flush=True)
        while not upgrade.can_restart():
            time.sleep(INSTALLING_S)
        upgrade.restart()
    print("All pairings have been revoked.")
