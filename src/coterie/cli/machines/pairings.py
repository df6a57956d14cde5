"""The `pairings` command, which lists and revokes what `coterie join --stay` has stored."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.output import AsJson, command_output
from coterie.errors import JobError
from coterie.machine.console.shell_commands import shell_words

if TYPE_CHECKING:
    from coterie.cluster.transport.pairing.store import StoredPairing


def pairings(
    revoke: Annotated[
        str | None,
        typer.Option(metavar="NAME|ID", help="Delete the pairings with this machine name or ID."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """List or revoke the pairings of this machine.

    `coterie join --stay` pairs a machine with the owner of a run. Either side can revoke that.

        coterie pairings
        coterie pairings --revoke laptop
    """
    with command_output(as_json) as write_output:
        from coterie.cluster.transport.pairing.store import PairingStore

        if revoke is None:
            found = PairingStore().pairings()
            lines = [f"{each.id}  {describe_pairing(each)}" for each in found]
        elif found := PairingStore().revoke(revoke):
            lines = [f"Revoked the pairing {each.id} with {each.peer.name}." for each in found]
            if any(each.role == "agent" for each in found):
                lines.append("Your runs and your pool no longer admit that machine.")
        else:
            raise JobError(f"There is no pairing with {revoke}. List them with `coterie pairings`.")
        rows = [
            {"name": each.peer.name, **each.model_dump(exclude={"keys", "peer"})} for each in found
        ]
        key = "pairings" if revoke is None else "revoked"
        write_output({key: rows}, lines or ["This machine has no pairings."])


def describe_pairing(pairing: StoredPairing) -> str:
    if pairing.role == "agent":
        return f"{pairing.peer.name} joins the runs of this machine."
    place = f"at {pairing.endpoint}" if pairing.endpoint else "on the local network"
    options = f", with {shell_words(*pairing.arguments)}" if pairing.arguments else ""
    name = pairing.peer.name
    return f"This machine joins the runs of {name} {place}, in {pairing.folder}{options}"
