"""An agent that is told to end says so, so that the others need not wait for its silence."""

from __future__ import annotations

import os
import signal
import threading

from coterie.transport.control.channel import ControlClient
from coterie.transport.control.messages import Goodbye


def leave_on_sigterm(client: ControlClient) -> None:
    """Have SIGTERM inform the coordinator before it ends the process."""

    def leave() -> None:
        client.send(Goodbye(reason="it was told to end (SIGTERM)"))
        client.close()
        os.kill(os.getpid(), signal.SIGTERM)

    def on_signal(number: int, frame: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        threading.Thread(target=leave).start()  # the interrupted one may hold the client's lock

    signal.signal(signal.SIGTERM, on_signal)
