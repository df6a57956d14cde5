"""Terminates ZeroMQ contexts without the risk of waiting forever."""

from __future__ import annotations

import threading
from typing import Any

import zmq

MAX_WAIT_S = 5.0  # longer than any socket lingers


def terminate(context: zmq.Context[Any]) -> None:
    """Wait until the closed sockets of a context have sent their messages, but not for long.

    In rare cases, ZeroMQ blocks here although every socket has a finite linger period.
    """
    thread = threading.Thread(target=zmq.Context.term, args=(context,), daemon=True)
    thread.start()
    thread.join(MAX_WAIT_S)
