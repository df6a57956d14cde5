"""A connection that carries messages from one agent to another, encrypted with AES-256-GCM.

TLS is not used because Python reads it in records of 16 kB, and must acquire the global interpreter
lock for each one while the training thread holds it.
"""

from __future__ import annotations

import hmac
import socket
import struct
import sys
import weakref
from collections.abc import Iterator
from contextlib import suppress

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

RECORD_BYTES = 1 << 18
SMALL_BYTES = 1 << 14  # A message of this size fits into the socket buffers of every system.
TAG_BYTES = 16
RECORDS_PER_KEY = 1 << 16  # 16 GiB, which is far below the usage limit of GCM
HEADER = struct.Struct("<Q")  # the size of a message
WAIT_FOR_ALL = getattr(socket, "MSG_WAITALL", 0)

SILENCE_S = 60
PROBE_S = 15  # between probes of an idle connection
# The options are given by name, because not every system has all of them.
TCP_OPTIONS = {
    "TCP_NODELAY": 1,
    "TCP_KEEPIDLE": PROBE_S,
    "TCP_KEEPALIVE": PROBE_S,  # the name of TCP_KEEPIDLE on macOS
    "TCP_KEEPINTVL": PROBE_S,
    "TCP_KEEPCNT": SILENCE_S // PROBE_S - 1,
    "TCP_USER_TIMEOUT": 1000 * SILENCE_S,  # for data that is not acknowledged
}


class RecordCipher:
    """Encrypts or decrypts the records of one channel. No other channel may use its key.

    The nonce is the record's number, so a repeated, dropped or reordered record is detected.

    >>> record = RecordCipher(bytes(32)).encrypt(memoryview(b"update"), b"header")
    >>> RecordCipher(bytes(32)).decrypt(memoryview(record), b"header")
    b'update'
    """

    def __init__(self, key: bytes) -> None:
        self._key, self._num_records = key, 0

    def encrypt(self, data: memoryview, header: bytes) -> bytes:
        """Encrypt the next record, and authenticate it together with its message's header."""
        nonce = self._advance()
        return self._cipher.encrypt(nonce, data, header)

    def decrypt(self, record: memoryview, header: bytes) -> bytes:
        """Decrypt the next record, or raise ConnectionError if it is not authentic."""
        nonce = self._advance()
        try:
            return self._cipher.decrypt(nonce, record, header)
        except InvalidTag:
            raise ConnectionError("a message was modified on the network") from None

    def _advance(self) -> bytes:
        if self._num_records % RECORDS_PER_KEY == 0:
            self._key = hmac.digest(self._key, b"next key", "sha256")
            self._cipher = AESGCM(self._key)
        self._num_records += 1
        return self._num_records.to_bytes(12, "big")


class PeerChannel:
    """One end of a one-way connection. Its methods block, and raise OSError if the peer is lost.

    The receiver requests each message. Otherwise, a large message for an agent that is still
    computing would stall the connection, and the kernel would close it as if the agent were silent.

    Args:
        connection: A connected socket, which the channel takes over.
        key: The encryption key, or None to send plaintext.
    """

    def __init__(self, connection: socket.socket, key: bytes | None) -> None:
        self._socket, self._cipher = connection, RecordCipher(key) if key else None
        self._buffer = memoryview(bytearray())
        # Closing the descriptor while a thread uses it could send data to an unrelated file.
        weakref.finalize(self, connection.close).atexit = False
        connection.settimeout(None)
        limit_silence(connection)

    def send(self, data: memoryview) -> None:
        """Send a message, and wait until the receiver has requested it."""
        is_small = len(data) <= SMALL_BYTES
        if not is_small:
            self.await_request()
        self.write(data)
        if is_small:
            self.await_request()

    def write(self, data: memoryview) -> None:
        """Write a message that is small, or that the receiver is about to read."""
        header = HEADER.pack(len(data))
        for start in range(0, max(1, len(data)), RECORD_BYTES):
            part = data[start : start + RECORD_BYTES]
            record = self._cipher.encrypt(part, header) if self._cipher else part
            self._socket.sendall(record if start else header + record)

    def await_request(self) -> None:
        """Wait until the receiver has requested another message."""
        self._fill(memoryview(bytearray(1)))

    def request(self) -> None:
        """Ask for the next message, which the caller must read without delay."""
        self._socket.sendall(b"\0")

    def read_into(self, target: memoryview) -> None:
        """Read a requested message that has the size of `target`."""
        self._read_body(target, self._read_header(len(target)))

    def read(self, max_bytes: int) -> memoryview:
        """Read a message of unknown size."""
        self._fill(header := memoryview(bytearray(HEADER.size)))
        if (size := HEADER.unpack(header)[0]) > max_bytes:
            raise ConnectionError(f"a message has {size} bytes instead of at most {max_bytes}")
        self._read_body(message := memoryview(bytearray(size)), bytes(header))
        return message

    def read_records(self, num_bytes: int) -> Iterator[memoryview]:
        """Yield a requested message in parts. Each part is overwritten by the next one."""
        header = self._read_header(num_bytes)
        for start in range(0, max(1, num_bytes), RECORD_BYTES):
            size = min(RECORD_BYTES, num_bytes - start)
            part = self._scratch(size + TAG_BYTES)[:size]
            self._read_record(part, header)
            yield part

    def set_timeout(self, timeout_s: float) -> None:
        """Make a call raise TimeoutError if it receives nothing for this long."""
        # With `settimeout`, Python would wake up for every packet instead of every record.
        ms = min(max(1, round(1000 * timeout_s)), 2**31 - 1)
        timeval = struct.pack("ll", ms // 1000, ms % 1000 * 1000)
        value = struct.pack("i", ms) if sys.platform == "win32" else timeval
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, value)

    def close(self) -> None:
        """Fail the calls that wait at either end. Messages that were written still arrive."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def _read_header(self, num_bytes: int) -> bytes:
        header = bytearray(HEADER.size)
        self._fill(memoryview(header))
        if (size := HEADER.unpack(header)[0]) != num_bytes:
            raise ConnectionError(f"a message has {size} bytes instead of {num_bytes}")
        return bytes(header)

    def _read_body(self, target: memoryview, header: bytes) -> None:
        for start in range(0, max(1, len(target)), RECORD_BYTES):
            self._read_record(target[start : start + RECORD_BYTES], header)

    def _read_record(self, target: memoryview, header: bytes) -> None:
        if self._cipher is None:
            self._fill(target)
        else:
            self._fill(record := self._scratch(len(target) + TAG_BYTES))
            target[:] = self._cipher.decrypt(record, header)

    def _scratch(self, num_bytes: int) -> memoryview:
        if len(self._buffer) < num_bytes:
            self._buffer = memoryview(bytearray(num_bytes))
        return self._buffer[:num_bytes]

    def _fill(self, target: memoryview) -> None:
        while len(target):
            try:
                num_bytes = self._socket.recv_into(target, 0, WAIT_FOR_ALL)
            except BlockingIOError:
                raise TimeoutError("nothing arrived within the time-out") from None
            if not num_bytes:
                raise ConnectionError("the connection was closed")
            target = target[num_bytes:]


def limit_silence(connection: socket.socket) -> None:
    """Make the kernel close a connection once the other machine has been silent for a minute."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in TCP_OPTIONS.items():
        if (option := getattr(socket, name, None)) is not None:
            connection.setsockopt(socket.IPPROTO_TCP, option, value)
