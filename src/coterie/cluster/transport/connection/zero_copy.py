"""Sends frames without copying them, in a way that is safe for several threads.

When a process makes its first such frame, pyzmq creates the socket that reports freed frames. It
holds no lock, so a second thread can replace and close that socket. The first frame is then never
reported as sent, and a thread that waits for it hangs.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from typing import Any

import zmq

_lock = threading.Lock()
_prepared_pid = 0  # After a fork, pyzmq creates the socket again.


def send_without_copy(socket: zmq.Socket[Any], frames: Sequence[Any], flags: int = 0) -> Any:
    """Send a message whose large frames must not change. Await the result of an asyncio socket."""
    if any(memoryview(frame).nbytes >= zmq.COPY_THRESHOLD for frame in frames):
        _make_first_frame()
    return socket.send_multipart(frames, flags, copy=False)


def tracked_frame(data: bytes) -> zmq.Frame:
    """Return a frame for a `zmq.MessageTracker`."""
    _make_first_frame()
    return zmq.Frame(data, track=True, copy=False)


def _make_first_frame() -> None:
    """This starts a thread, so it must not run at import, when a process may still fork."""
    global _prepared_pid
    if _prepared_pid == os.getpid():
        return
    with _lock:
        zmq.Frame(b"first", copy=False)
        _prepared_pid = os.getpid()
