"""Writes the events of a response in the form of an API, whole or as a stream.

A response is a pure function of its request, its `Identity` and the engine's outputs. A replica
can therefore rebuild the state of one that has died, and continue its stream at the same byte.
"""

from __future__ import annotations

import hashlib
import secrets
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

import orjson

from coterie.llm.generation.request import Output, Request
from coterie.llm.responses.events import Event
from coterie.serving.http.events import EVENT_STREAM, event
from coterie.serving.http.generation.choices import Choice
from coterie.serving.http.parameters import Json
from coterie.serving.http.response import Response, json_response


@dataclass(frozen=True)
class Identity:
    """The values that are drawn once for a response."""

    id: str
    created: int
    seed: int

    @classmethod
    def draw(cls, seed: int | None) -> Identity:
        """Return a new identity, with the request's seed if it has one."""
        created = int(datetime.now(UTC).timestamp())
        return cls(secrets.token_hex(12), created, secrets.randbits(63) if seed is None else seed)

    def call_id(self, choice_index: int, number: int) -> str:
        """Return the id of a tool call. Mistral's templates accept only nine letters or digits."""
        return hashlib.sha256(f"{self.id} {choice_index} {number}".encode()).hexdigest()[:9]


class Writer(ABC):
    """The response to one request. A subclass gives the JSON objects of its API."""

    last_bytes = b""  # of a stream

    def __init__(self, choices: Sequence[Choice], identity: Identity, is_streamed: bool) -> None:
        self.choices = choices
        self.identity = identity
        self.is_streamed = is_streamed

    @abstractmethod
    def opening(self) -> Iterable[Json]:
        """Return the first objects of a stream."""

    @abstractmethod
    def changes(self, index: int, events: Sequence[Event]) -> Iterable[Json]:
        """Record the newest token of a choice, and return the objects that it adds to a stream."""

    @abstractmethod
    def closing(self) -> Iterable[Json]:
        """Return the last objects of a stream."""

    @abstractmethod
    def whole(self) -> Json:
        """Return the finished response."""

    def encode(self, value: Json) -> bytes:
        """Return an object as a server-sent event."""
        return event(orjson.dumps(value))

    def unfinished(self) -> dict[int, Request]:
        """Return the engine's request for the rest of each unfinished choice, by index."""
        return {n: each.rest() for n, each in enumerate(self.choices) if not each.finish_reason}

    def begin(self) -> bytes:
        """Return the first bytes of a stream."""
        return self._stream(self.opening())

    def add(self, index: int, output: Output) -> bytes:
        """Add a token to a choice, and return the bytes that it adds to a stream."""
        return self._stream(self.changes(index, self.choices[index].add(output)))

    def end(self) -> Response:
        """Return the last bytes of a stream, or the whole response if it is not streamed."""
        if not self.is_streamed:
            return json_response(self.whole())
        return Response(self._stream(self.closing()) + self.last_bytes, EVENT_STREAM)

    def _stream(self, values: Iterable[Json]) -> bytes:
        # A generator records the state of the response, so it must run even without a stream.
        return b"".join(self.encode(value) for value in values if self.is_streamed)
