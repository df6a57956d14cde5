"""Invites other machines to a server or a batch job."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from coterie.cluster.transport.control.admission import RUN_KEY_FILE
from coterie.cluster.transport.control.key_files import read_key_files
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.pairing.inviter import Inviter
from coterie.cluster.transport.pairing.server import PairingServer
from coterie.launch.display.invite_codes import CodePrinter
from coterie.launch.display.joining import key_instructions
from coterie.launch.display.output import WriteOutput
from coterie.machine.network.interfaces import reachable_endpoint
from coterie.serving.loading.source import Source
from coterie.serving.replicas.invitation import Invitation


@dataclass(frozen=True)
class InvitationSettings:
    """How other machines may join."""

    listen: str
    shows_codes: bool  # instead of the address and the key
    ships_code: bool
    keys: Path | None  # a folder from `coterie keys`


@contextmanager
def open_invitation(
    source: Source, step: str, settings: InvitationSettings, write_output: WriteOutput
) -> Iterator[Invitation]:
    """Yield an invitation that prints how to join once its host listens.

    Its codes can be used until the block ends.

    Raises:
        JobError: If other machines could not build the model.
    """
    with ExitStack() as stack:
        server = stack.enter_context(closing(PairingServer())) if settings.shows_codes else None

        def show(endpoint: str, key: JoinKey) -> None:
            # Keep a long-lived key out of collected logs.
            shown_key = str(settings.keys / RUN_KEY_FILE) if settings.keys else key.text()
            lines = key_instructions(endpoint, shown_key, settings.ships_code, "--listen")
            if server is None:
                write_output(None, lines)
                return
            address = reachable_endpoint(endpoint)
            printer = CodePrinter(write_output, address, settings.ships_code, lambda: lines)
            server.start(Inviter(key, printer.tell), address, printer.show)

        tell = partial(write_output, None)
        invitation = Invitation(settings.listen, source, step, settings.ships_code, show, tell=tell)
        if settings.keys:
            invitation = replace(invitation, keys=read_key_files(settings.keys)[0])
        yield invitation
