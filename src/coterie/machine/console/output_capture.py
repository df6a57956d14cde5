"""Observes all that this process and its children print, which still reaches its usual place."""

from __future__ import annotations

import ctypes
import gc
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

from coterie.machine.console import output_relay
from coterie.machine.console.output_relay import CHUNK_BYTES, write_all
from coterie.machine.processes.python_command import isolated_command

NATIVE = "native"  # the stream of C code and child processes
Receive = Callable[[str, bytes], None]
_replacements: list[object] = []  # Freeing a wrapper of `sys.stdout.buffer` would close that.


@contextmanager
def capture_output(receive: Receive) -> Iterator[None]:
    """Pass output to `receive` with the name of its stream: "stdout", "stderr" or "native".

    Python's text arrives during the call that prints it. Native output arrives in another thread
    before the block ends, and is not captured on Windows.
    """
    streams = {"stdout": sys.stdout, "stderr": sys.stderr}
    with ExitStack() as stack:
        stack.callback(_restore, streams)
        pipe = None
        if os.name == "posix" and [*map(_descriptor, streams.values())] == [1, 2]:
            pipe = stack.enter_context(closing(_NativeOutput(receive)))
            for stream in streams.values():
                # A stream that was opened on a file asks for its position when it is reconfigured.
                attributes = getattr(getattr(stream, "buffer", None), "__dict__", {})
                attributes["tell"] = lambda: 0
                stack.callback(attributes.pop, "tell", None)
        for name, stream in streams.items():
            stack.enter_context(closing(_WriteHook(name, stream, receive, pipe)))
        yield


def _restore(streams: dict[str, Any]) -> None:
    """Put back the streams that the program has replaced, unless it has detached them."""
    for name, stream in streams.items():
        if getattr(sys, name) is not stream and getattr(stream, "buffer", True) is not None:
            _replacements.append(getattr(sys, name))
            setattr(sys, name, stream)


class _WriteHook:
    """Replaces a stream's `write` in place, since earlier logging handlers hold the stream."""

    def __init__(
        self, name: str, stream: Any, receive: Receive, pipe: _NativeOutput | None
    ) -> None:
        self._name = name
        self._stream = stream
        self._receive = receive
        self._pipe = pipe
        self._pid = os.getpid()
        self._is_open = True
        self._collecting_thread = 0
        self._descriptor = _descriptor(stream)
        self._plain_write, stream.write = stream.write, self._write
        gc.callbacks.append(self._note_collection)

    def _note_collection(self, phase: str, _: object) -> None:
        self._collecting_thread = threading.get_ident() if phase == "start" else 0

    def _write(self, text: object) -> Any:
        # A finalizer may print while its thread holds a lock that the receiver needs.
        is_safe = os.getpid() == self._pid and threading.get_ident() != self._collecting_thread
        if not (self._is_open and is_safe and isinstance(text, str)):
            return self._plain_write(text)
        if self._pipe is None:
            self._plain_write(text)
        elif not self._pipe.bypass(self._descriptor, text.encode(self._stream.encoding, "replace")):
            return self._plain_write(text)
        self._receive(self._name, text.encode(errors="replace"))
        return len(text)

    def close(self) -> None:
        self._is_open = False
        gc.callbacks.remove(self._note_collection)
        if self._stream.write == self._write:  # A library may have wrapped it in turn.
            self._stream.write = self._plain_write


class _NativeOutput:
    """Leads the descriptors 1 and 2 through a relay process."""

    def __init__(self, receive: Receive) -> None:
        _flush()
        self._receive = receive
        self._originals = {number: os.dup(number) for number in (1, 2)}
        read_end, self._write_end = os.pipe()
        self._pipe_stat = os.fstat(self._write_end)
        self._is_closing = False
        self._has_ended = threading.Event()
        command = isolated_command(output_relay.__file__)
        relay = subprocess.Popen(
            command, stdin=read_end, stdout=subprocess.PIPE, start_new_session=True
        )
        os.close(read_end)
        threading.Thread(target=self._read, args=(relay,), daemon=True).start()
        self._pid = os.getpid()
        for number in self._originals:
            os.dup2(self._write_end, number)

    def bypass(self, number: int, data: bytes) -> bool:
        """Write to a descriptor's usual place. Return False if the program has redirected it."""
        if is_piped := self._is_piped(number):
            write_all(self._originals[number], data)
        return is_piped

    def _is_piped(self, number: int) -> bool:
        with suppress(OSError):
            return os.path.samestat(os.fstat(number), self._pipe_stat)
        return False

    def _read(self, relay: subprocess.Popen[bytes]) -> None:
        assert relay.stdout is not None
        with relay:
            try:
                while data := os.read(relay.stdout.fileno(), CHUNK_BYTES):
                    is_last = self._is_closing and b"\0" in data
                    self._receive(NATIVE, data.replace(b"\0", b""))
                    if is_last:
                        break
            finally:
                self._has_ended.set()

    def close(self) -> None:
        _flush()
        if os.getpid() != self._pid:  # A forked child leaves the block too.
            return
        self._is_closing = True
        write_all(self._write_end, b"\0")  # Children may keep the pipe open for much longer.
        self._has_ended.wait()
        for number, original in self._originals.items():
            if self._is_piped(number):
                os.dup2(original, number)
            os.close(original)
        os.close(self._write_end)


def _descriptor(stream: Any) -> int:
    with suppress(OSError, ValueError, AttributeError):
        return int(stream.fileno())
    return -1


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):  # The program may have replaced it.
            stream.flush()
    ctypes.CDLL(None).fflush(None)
