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

from coterie.cli.output import DEFAULT_RUNS_FOLDER, RunsFolder
from coterie.errors import JobError, JoinError

if TYPE_CHECKING:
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
    runs: RunsFolder = DEFAULT_RUNS_FOLDER


def join_as_guest(
    endpoint: str, read_key: Callable[[str | None], Path | JoinKey], options: GuestOptions
) -> None:
    """Take part in a federation; `read_key` is given the key file that the data file names."""
    from coterie.config.guest_data import load_guest_data
    from coterie.engines.federation.connection import FederationConnection
    from coterie.federation.terms import describe_terms
    from coterie.machine.local_address import address_towards
    from coterie.transport.control.keys import JoinKey

    file = load_guest_data(options.data or "")
    key = read_key(file.key and str(Path(file.root, file.key)))
    key = JoinKey.read(key) if isinstance(key, Path) else key
    address_towards(endpoint)  # an unknown host is reported at once
    with closing(FederationConnection(endpoint, key, print)) as connection:
        name, terms = connection.ask_terms()
        job = terms.job_at(str(options.root.resolve()))
        print(*describe_terms(terms, job, name), sep="\n")
        _check_code(options.root, terms.code)
        if not options.yes:
            _ask_consent()
        import torch

        from coterie.engines.federation.guest_run import GuestRun
        from coterie.federation.own_data import OwnData

        torch.set_num_threads(options.threads or torch.get_num_threads())
        folder = options.runs / f"{job.name}-{name}-{connection.run_id}"
        run = GuestRun(name, OwnData(file, terms, job), options.allow or (), folder, print)
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        run.take_part(connection)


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
