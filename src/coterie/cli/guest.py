"""`coterie join --data`: a guest reads the terms of a federation, agrees, and takes part."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.containers import is_listening, wait_until
from coterie.cli.output import DEFAULT_RUNS_FOLDER, RunsFolder
from coterie.errors import JobError, JoinError
from coterie.machine.local_address import address_towards

if TYPE_CHECKING:
    from coterie.config.guest_data import GuestDataFile
    from coterie.federation.connection import FederationConnection
    from coterie.federation.edge_terms import AgreedTerms
    from coterie.transport.control.keys import JoinKey


@dataclass(frozen=True)
class GuestOptions:
    """What of this machine a guest may use."""

    root: Annotated[Path, typer.Option(metavar="DIR", help="The folder of the task's code.")] = (
        Path()
    )
    threads: Annotated[
        int, typer.Option(help="Threads to compute with; by default one per core.")
    ] = 0
    allow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODULE", help="An installed module that the run may name; repeatable."
        ),
    ] = None
    data: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="Join a federation as a guest, with these data."),
    ] = None
    yes: Annotated[
        bool, typer.Option("--yes", help="Agree to a federation's terms without being asked.")
    ] = False
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait until the run is there, however long.")
    ] = False
    edge: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Keep a model to serve here, and learn while cut off."),
    ] = None
    runs: RunsFolder = DEFAULT_RUNS_FOLDER


def join_as_guest(
    endpoint: str, read_key: Callable[[str | None], Path | JoinKey], options: GuestOptions
) -> None:
    """Take part in a federation; `read_key` is given the key file that the data file names."""
    from coterie.config.guest_data import load_guest_data
    from coterie.federation.connection import FederationConnection
    from coterie.federation.terms import describe_terms
    from coterie.transport.control.keys import JoinKey

    if options.data is None:
        raise JobError("expected --data beside --edge, found none; name this node's data")
    file = load_guest_data(options.data)
    key = read_key(file.key and str(Path(file.root, file.key)))
    key = JoinKey.read(key) if isinstance(key, Path) else key
    if not (options.wait or options.edge):
        address_towards(endpoint)  # an unknown host is reported at once
    with closing(FederationConnection(endpoint, key, print)) as connection:
        agreed = _find_terms(endpoint, connection, options)
        name, terms = agreed.name, agreed.terms
        job = terms.job_at(str(options.root.resolve()))
        print(*describe_terms(terms, job, name), sep="\n")
        _check_code(options.root, terms.code)
        if not options.yes:
            _ask_consent()
        _take_part(connection, agreed, file, options)


def _take_part(
    connection: FederationConnection,
    agreed: AgreedTerms,
    file: GuestDataFile,
    options: GuestOptions,
) -> None:
    import torch

    from coterie.federation.edge_run import EdgeRun
    from coterie.federation.guest_run import GuestRun
    from coterie.federation.own_data import OwnData

    name, terms = agreed.name, agreed.terms
    job = terms.job_at(str(options.root.resolve()))
    torch.set_num_threads(options.threads or torch.get_num_threads())
    folder = options.edge or options.runs / f"{job.name}-{name}-{connection.run_id}"
    make_run = EdgeRun if options.edge else GuestRun
    run = make_run(name, OwnData(file, terms, job), options.allow or (), folder, print)
    if options.edge:
        agreed.write(folder)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    run.take_part(connection)


def _find_terms(
    endpoint: str, connection: FederationConnection, options: GuestOptions
) -> AgreedTerms:
    """The federation's terms; for an edge agent that cannot reach it, the last ones."""
    from coterie.federation.connection import OutOfReach
    from coterie.federation.edge_terms import AgreedTerms

    kept = AgreedTerms.read(options.edge, connection.run_id) if options.edge else None
    if kept is None and (options.wait or options.edge):
        wait_until(lambda: is_listening(endpoint), f"a federation at {endpoint}")
    try:
        name, terms = connection.ask_terms()
    except OutOfReach:
        if kept is None:
            raise
        print(f"{endpoint} is out of reach; going on with the terms of the last time.")
        return kept
    return AgreedTerms(run_id=connection.run_id, name=name, terms=terms)


def _check_code(root: Path, expected_digests: dict[str, str]) -> None:
    from coterie.config.user_code import check_same_code

    try:
        check_same_code(root, expected_digests)
    except JobError:  # whose advice is for agents, which may accept code
        raise JobError(
            f"expected the federation's {', '.join(expected_digests)} in {root.resolve()}, found "
            "missing or other files; get them from its owner, read them, and name their folder "
            "with --root"
        ) from None


def _ask_consent() -> None:
    if not sys.stdin.isatty():
        raise JoinError("expected your consent, found no terminal to ask at; add --yes")
    if not typer.confirm("Do you agree?"):
        print("Nothing was sent.")
        raise typer.Exit(1)
