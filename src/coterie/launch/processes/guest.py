"""Joins a federation as a guest, once the user has agreed to its terms."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.errors import JobError, JoinError
from coterie.launch.display.waiting import wait_until
from coterie.launch.processes.join_settings import GuestSettings
from coterie.machine.compute.devices import announce_device
from coterie.machine.host.keep_awake import keep_awake
from coterie.machine.network.addresses import address_towards, is_listening

if TYPE_CHECKING:
    from coterie.cluster.transport.control.keys import JoinKey
    from coterie.config.guest_data import GuestDataFile
    from coterie.federation.connection import FederationConnection
    from coterie.federation.terms import AgreedTerms


def join_as_guest(
    endpoint: str,
    read_key: Callable[[str | None], Path | JoinKey],
    settings: GuestSettings,
    ask_consent: Callable[[], None],
) -> None:
    """Join a federation, and train until it ends.

    Args:
        endpoint: The address of the federation.
        read_key: Returns the key. It receives the key file that the data file names, if any.
        settings: The guest's data, code and folders.
        ask_consent: Asks the user, and raises an exception unless they agree.
    """
    from coterie.cluster.transport.control.keys import JoinKey
    from coterie.config.guest_data import load_guest_data
    from coterie.federation.connection import FederationConnection
    from coterie.federation.terms import describe_terms

    if settings.data is None:
        raise JobError("--edge needs --data. Pass the data file of this node.")
    file = load_guest_data(settings.data)
    key = read_key(file.key and str(Path(file.root, file.key)))
    key = JoinKey.read(key) if isinstance(key, Path) else key
    if not (settings.wait or settings.edge):
        address_towards(endpoint)  # This reports an unknown host immediately.
    with closing(FederationConnection(endpoint, key, print)) as connection:
        agreed = _find_terms(endpoint, connection, settings)
        name = agreed.name
        terms = agreed.terms
        job = terms.job_at(str(settings.root.resolve()))
        print(*describe_terms(terms, job, name), sep="\n")
        _check_code(settings.root, terms.code)
        if not settings.yes:
            ask_consent()
        _take_part(connection, agreed, file, settings, ask_consent)


def _take_part(
    connection: FederationConnection,
    agreed: AgreedTerms,
    file: GuestDataFile,
    settings: GuestSettings,
    ask_consent: Callable[[], None],
) -> None:
    import torch

    from coterie.federation.edge_run import EdgeRun
    from coterie.federation.guest_run import GuestRun
    from coterie.federation.own_data import OwnData

    name = agreed.name
    terms = agreed.terms
    job = terms.job_at(str(settings.root.resolve()))
    announce_device()
    torch.set_num_threads(settings.threads or torch.get_num_threads())
    folder = settings.edge or settings.runs / f"{job.name}-{name}-{connection.run_id}"
    make_run = EdgeRun if settings.edge else GuestRun
    run = make_run(name, OwnData(file, terms, job), settings.allow or (), folder, print)
    if run.warning and (settings.yes or not sys.stdin.isatty()):
        raise JoinError(
            "This machine has too few records for a useful model, so it has spent none of their "
            "privacy budget. If the other guests have more, join on a terminal without --yes."
        )
    if run.warning:
        ask_consent()
    if settings.edge:
        agreed.write(folder)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with keep_awake(lambda: connection.is_connected):
        run.take_part(connection)


def _find_terms(
    endpoint: str, connection: FederationConnection, settings: GuestSettings
) -> AgreedTerms:
    """Fetch the federation's terms. An offline edge guest uses the terms that it stored."""
    from coterie.federation.connection import OutOfReach
    from coterie.federation.terms import AgreedTerms

    kept = AgreedTerms.read(settings.edge, connection.run_id) if settings.edge else None
    if kept is None and (settings.wait or settings.edge):
        wait_until(lambda: is_listening(endpoint), f"a federation at {endpoint}")
    try:
        name, terms = connection.ask_terms()
    except OutOfReach:
        if kept is None:
            raise
        print(f"{endpoint} is unreachable. Continuing with the terms that were accepted last time.")
        return kept
    return AgreedTerms(run_id=connection.run_id, name=name, terms=terms)


def _check_code(root: Path, expected_digests: dict[str, str]) -> None:
    from coterie.config.user_code import check_same_code

    try:
        check_same_code(root, expected_digests)
    except JobError:  # Its message suggests --accept-code, which guests cannot use.
        raise JobError(
            f"The federation needs {', '.join(expected_digests)}, but in {root.resolve()} these "
            "files are missing or differ. Get them from the federation's owner, review them, "
            "and pass their folder with --root."
        ) from None
