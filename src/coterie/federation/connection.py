"""A guest's connection to a federation. It does not import torch, so a wrong key fails at once."""

from __future__ import annotations

import hashlib
from collections.abc import Callable

from pydantic import ValidationError

import coterie
from coterie.cluster.transport.connection.handshake import Handshake
from coterie.cluster.transport.control.channel import CONNECT_TIMEOUT_S
from coterie.cluster.transport.control.encoding import UNKNOWN_VERSION, release_series
from coterie.cluster.transport.control.guest_channel import GuestClient, Oversized
from coterie.cluster.transport.control.keys import JoinKey
from coterie.config.fields import SLUG
from coterie.errors import JoinError
from coterie.federation import messages
from coterie.federation.messages import (
    RUN_IS_OVER,
    AskTerms,
    FederationMessage,
    Join,
    Leave,
    Notice,
    TermsOffer,
)
from coterie.federation.terms import Terms
from coterie.machine.network.obstacles import unreachable_advice
from coterie.runs.log.event_text import format_duration, printable

POLL_S = 0.5


class OutOfReach(JoinError):
    """The federation has not responded, although a proxy in front of it may have."""


class FederationConnection:
    """A connection that requests the terms, joins, and rejoins after each interruption."""

    def __init__(self, endpoint: str, key: JoinKey, say: Callable[[str], None]) -> None:
        self.run_id = hashlib.sha256(key.server_public).hexdigest()[:6]
        self._endpoint = endpoint
        self._say = say
        self._client = GuestClient(endpoint, key, messages.max_message_bytes(0))
        self._client.locator.tell = lambda text: None  # `_on_handshake` reports an outage.
        self._greeting: FederationMessage = AskTerms()
        self.is_connected = self._was_connected = False

    def ask_terms(self) -> tuple[str, Terms]:
        """Return this guest's name and the federation's terms, or raise JoinError."""
        offer = self.receive()
        if not isinstance(offer, TermsOffer) or not SLUG.fullmatch(offer.name):
            raise JoinError(f"The server at {self._endpoint} sent no terms. Do not join it.")
        series = {release_series(version) for version in (offer.version, coterie.__version__)}
        if len(series) > 1 and UNKNOWN_VERSION not in series:
            raise JoinError(
                f"The federation uses Coterie {printable(offer.version):.40}, but this machine "
                f"has {coterie.__version__}. Install the federation's version."
            )
        try:
            return offer.name, Terms.model_validate_json(offer.payload)
        except ValidationError:
            raise JoinError(
                f"The server at {self._endpoint} sent invalid terms. Do not join it."
            ) from None

    def join(self, terms: Terms) -> None:
        """Agree to the terms, and join the federation."""
        self._client.joiner.max_bytes = messages.max_message_bytes(terms.num_values)
        self._greeting = Join(terms=terms.digest)
        self.send(self._greeting)

    def send(self, message: FederationMessage) -> None:
        """Send a message without blocking."""
        self._client.send(messages.encode(message))

    def receive(self, while_waiting: Callable[[bool], None] | None = None) -> FederationMessage:
        """Return the next request, or raise JoinError if none can arrive.

        `while_waiting` is called repeatedly with whether the server is connected. If it is given,
        the wait has no time limit and continues even after the run has ended.
        """
        absent_s = 0.0
        while self._was_connected or absent_s < CONNECT_TIMEOUT_S:
            received = self._client.receive(POLL_S)
            if received is None and while_waiting:
                while_waiting(self.is_connected)
            elif received is None:
                absent_s += POLL_S
                if self._client.locator.is_gone:
                    raise OutOfReach(self._client.locator.why_gone)
            elif isinstance(received, Handshake):
                self._on_handshake(received)
            elif isinstance(received, Oversized):
                raise JoinError(
                    f"The server sent {received.num_bytes:,} bytes, which is more than the model "
                    "can need. Do not join it."
                )
            elif not isinstance(message := self._decode(received), Notice):
                if not (isinstance(message, TermsOffer) and isinstance(self._greeting, Join)):
                    return message  # an offer comes twice if the first connection broke
            elif message.is_dismissal and not (while_waiting and message.text == RUN_IS_OVER):
                raise JoinError(f"The federation dismissed this guest: {printable(message.text)}.")
            else:
                self._say(f"The federation says: {printable(message.text)}")
        raise OutOfReach(
            f"The federation at {self._endpoint} has been unreachable for "
            f"{format_duration(absent_s)}. {unreachable_advice(self._endpoint)}"
        )

    def close(self) -> None:
        """Leave the federation, and close the connection."""
        self.send(Leave())
        self._client.close()

    def _decode(self, data: bytes) -> FederationMessage:
        try:
            return messages.decode(messages.TO_GUEST, data)
        except messages.Refusal as refusal:
            raise JoinError(
                f"The server at {self._endpoint} is not a federation, or has another version. "
                "Remove --data to join as an agent."
            ) from refusal

    def _on_handshake(self, result: Handshake) -> None:
        if result is Handshake.ACCEPTED:
            self.is_connected = self._was_connected = True
            self.send(self._greeting)
        elif result is Handshake.DISCONNECTED and self.is_connected:
            self.is_connected = False
            self._say("The connection was lost. Reconnecting.")
        elif result is Handshake.KEY_REFUSED or (
            result is Handshake.WRONG_LISTENER and not self._was_connected
        ):
            error = JoinError if result is Handshake.KEY_REFUSED else OutOfReach
            raise error(
                f"The server at {self._endpoint} refused this key. Check the address, or ask the "
                "federation's owner for your NAME.guest.key."
            )
