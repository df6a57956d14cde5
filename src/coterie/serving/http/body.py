"""Reads request bodies, and limits their size."""

from __future__ import annotations

import asyncio
import tempfile
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from coterie.serving.http.response import ClientLeft, EarlyRefusal, Message, Receive, Refusal

Body = bytes | bytearray

# Longer than proxies keep idle connections (60 s), so that they never use one that is closed.
MAX_SILENCE_S = 65
MAX_UNSTATED_BYTES = 1 << 20  # A body without a Content-Length is spooled to disk above this.
COMPRESSIONS = (b"gzip", b"deflate")
ANY_HEADER = 32 + zlib.MAX_WBITS  # lets zlib detect a gzip or zlib header


@dataclass
class BodyReader:
    """Reads bodies of at most `max_bytes` each, and holds at most `max_held_bytes` in total."""

    max_bytes: int
    max_held_bytes: int
    held_bytes: int = 0  # bodies count until they are released

    async def read(self, headers: Mapping[bytes, bytes], receive: Receive) -> Body:
        """Read and decompress a body, which the caller has to `release`.

        Raises:
            Refusal: As soon as the body is known to be too large, or if its client stalls.
            ClientLeft: If the client disconnects before the body is complete.
        """
        length = headers.get(b"content-length", b"")
        if length.isdigit():
            self.check_size(int(length))
        message = await _next_chunk(receive)
        body: Body = message.get("body", b"")
        if message.get("more_body", False):
            body = await self._read_rest(body, receive, has_length=length.isdigit())
        if (compression := headers.get(b"content-encoding")) is not None:
            body = self._decompress(body, compression)
        if self.held_bytes > self.max_held_bytes:
            raise self._too_much_held(Refusal)
        self.held_bytes += len(body)
        return body

    def check_size(self, num_bytes: int) -> None:
        """Raise `Refusal` if a body of this size is too large."""
        if num_bytes > self.max_bytes:
            raise self._too_large(f" of {num_bytes:,} bytes", EarlyRefusal)

    def release(self, body: Body) -> None:
        """Count a body as no longer held."""
        self.held_bytes -= len(body)

    async def _read_rest(self, start: Body, receive: Receive, has_length: bool) -> Body:
        if has_length:
            body = bytearray()
            await self._copy(start, receive, body.extend)
            return body
        try:  # it may turn out too large
            with tempfile.SpooledTemporaryFile(MAX_UNSTATED_BYTES) as file:
                await self._copy(start, receive, file.write)
                file.seek(0)
                return file.read()
        except OSError as error:
            raise EarlyRefusal(
                411,
                f"A body of unknown length cannot be buffered in $TMPDIR: {error.strerror}. Send "
                "a Content-Length header.",
            ) from None

    async def _copy(self, chunk: Body, receive: Receive, write: Callable[[Body], object]) -> None:
        num_bytes = 0
        is_whole = False
        try:
            while True:
                num_bytes += len(chunk)
                self.held_bytes += len(chunk)
                if num_bytes > self.max_bytes:
                    raise self._too_large("", Refusal if is_whole else EarlyRefusal)
                write(chunk)
                if is_whole:
                    return
                if self.held_bytes > self.max_held_bytes:
                    raise self._too_much_held(EarlyRefusal)
                message = await _next_chunk(receive)
                chunk, is_whole = message.get("body", b""), not message.get("more_body", False)
        finally:
            self.held_bytes -= num_bytes

    def _decompress(self, body: Body, compression: bytes) -> Body:
        if compression == b"identity":
            return body
        if compression not in COMPRESSIONS:
            raise Refusal(
                415,
                f"The Content-Encoding {compression.decode('latin-1')!r:.40} is not supported. "
                "Use gzip, deflate or no compression.",
            )
        decompressor = zlib.decompressobj(ANY_HEADER)
        try:
            plain = decompressor.decompress(body, self.max_bytes + 1)
        except zlib.error as error:
            raise Refusal(
                400, f"The body is not valid {compression.decode()} data ({error})."
            ) from None
        if len(plain) > self.max_bytes:
            raise self._too_large(", once decompressed,", Refusal)
        return plain

    def _too_much_held(self, refusal: type[Refusal]) -> Refusal:
        return refusal(
            503,
            f"The server already holds its limit of {self.max_held_bytes:,} bytes of requests. "
            "Try again in 1 s.",
            [(b"retry-after", b"1")],
        )

    def _too_large(self, detail: str, refusal: type[Refusal]) -> Refusal:
        return refusal(
            413,
            f"The body{detail} exceeds the limit of {self.max_bytes:,} bytes. Send fewer samples "
            "at a time, or start the server with a larger --max-body-mb.",
        )


async def _next_chunk(receive: Receive) -> Message:
    """Wait for more of a body. Without a timeout, a stalled upload would hold its bytes forever."""
    try:
        async with asyncio.timeout(MAX_SILENCE_S):
            message = await receive()
    except TimeoutError:
        raise EarlyRefusal(
            408, f"No part of the body has arrived for {MAX_SILENCE_S} s. Send the request again."
        ) from None
    if message["type"] == "http.disconnect":
        raise ClientLeft
    return message
