"""Reads the bodies of requests, within limits of size."""

from __future__ import annotations

import tempfile
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from coterie.serving.http.response import ClientLeft, EarlyRefusal, Receive, Refusal

Body = bytes | bytearray

MAX_UNSTATED_BYTES = 1 << 20  # in memory, of a body without a length; more waits on disk
COMPRESSIONS = (b"gzip", b"deflate")
ANY_HEADER = 32 + zlib.MAX_WBITS  # of gzip or zlib, as the first bytes say


@dataclass
class BodyReader:
    """Reads bodies of at most `max_bytes` each, and holds at most `max_held_bytes` of all."""

    max_bytes: int
    max_held_bytes: int
    held_bytes: int = 0  # bodies count until they are released

    async def read(self, headers: Mapping[bytes, bytes], receive: Receive) -> Body:
        """The body, decompressed; the caller releases it.

        Raises Refusal as soon as the body is known to be too large, and ClientLeft if it ends
        early.
        """
        length = headers.get(b"content-length", b"")
        if length.isdigit() and int(length) > self.max_bytes:
            raise self._too_large(f"{int(length):,} bytes", EarlyRefusal)
        message = await receive()
        if message["type"] == "http.disconnect":
            raise ClientLeft
        body: Body = message.get("body", b"")
        if message.get("more_body", False):
            body = await self._read_rest(body, receive, has_length=length.isdigit())
        if (compression := headers.get(b"content-encoding")) is not None:
            body = self._decompress(body, compression)
        if self.held_bytes > self.max_held_bytes:
            raise self._too_much_held(Refusal)
        self.held_bytes += len(body)
        return body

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
                f"expected room in $TMPDIR for a body of unknown length, found {error.strerror}; "
                "send its Content-Length",
            ) from None

    async def _copy(self, chunk: Body, receive: Receive, write: Callable[[Body], object]) -> None:
        num_bytes, is_whole = 0, False
        try:
            while True:
                num_bytes += len(chunk)
                self.held_bytes += len(chunk)
                if num_bytes > self.max_bytes:
                    raise self._too_large("more", Refusal if is_whole else EarlyRefusal)
                write(chunk)
                if is_whole:
                    return
                if self.held_bytes > self.max_held_bytes:
                    raise self._too_much_held(EarlyRefusal)
                message = await receive()
                if message["type"] == "http.disconnect":
                    raise ClientLeft
                chunk, is_whole = message.get("body", b""), not message.get("more_body", False)
        finally:
            self.held_bytes -= num_bytes

    def _decompress(self, body: Body, compression: bytes) -> Body:
        if compression == b"identity":
            return body
        if compression not in COMPRESSIONS:
            raise Refusal(
                415,
                "Content-Encoding: expected gzip, deflate or none, found "
                f"{compression.decode('latin-1')!r:.40}",
            )
        decompressor = zlib.decompressobj(ANY_HEADER)
        try:
            plain = decompressor.decompress(body, self.max_bytes + 1)
        except zlib.error as error:
            raise Refusal(
                400, f"expected a body in {compression.decode()}, found {error}"
            ) from None
        if len(plain) > self.max_bytes:
            raise self._too_large("more after decompression", Refusal)
        return plain

    def _too_much_held(self, refusal: type[Refusal]) -> Refusal:
        return refusal(
            503,
            f"expected at most {self.max_held_bytes:,} bytes of requests at a time, found more; "
            "try again in 1 s",
            [(b"retry-after", b"1")],
        )

    def _too_large(self, found: str, refusal: type[Refusal]) -> Refusal:
        return refusal(
            413,
            f"expected a body of at most {self.max_bytes:,} bytes, found {found}; send fewer "
            "samples at a time, or start the server with a larger --max-body-mb",
        )
