"""Interrupts a script as Python would, once its stopped run has been saved.

Ctrl-C and `coterie stop` raise KeyboardInterrupt. SIGTERM ends the process without running the
script's `finally` blocks. In both cases, the code after the training loop does not run.
"""

from __future__ import annotations

import signal
from collections.abc import Callable

from coterie.cluster.transport.control.messages import StopSignal
from coterie.rounds.agents.runtime.script_sigterm import script_sigterm


class Interruption:
    """Decides how a script learns that its run was stopped. Create it before the script starts.

    >>> interruption = Interruption(terminate=lambda: print("terminated"))
    >>> interruption.is_expected = True
    >>> interruption.deliver("SIGTERM")
    >>> interruption.enforce("SIGTERM")
    terminated
    """

    def __init__(self, terminate: Callable[[], object]) -> None:
        self._terminate = terminate
        self._agent_handler = signal.getsignal(signal.SIGINT)
        self.is_expected = False  # whether the script checks by itself if it should stop
        self.was_delivered = False

    def deliver(self, name: StopSignal) -> None:
        """Interrupt the script, once. This returns only if the script handles the stop itself."""
        if self.was_delivered:
            return
        self.was_delivered = True
        script_sigterm.deliver()
        if script_sigterm.was_delivered:
            return
        handler = signal.getsignal(signal.SIGINT)
        if name == "SIGINT" and callable(handler) and handler is not self._agent_handler:
            handler(signal.SIGINT, None)
        elif not self.is_expected:
            self.enforce(name)

    def enforce(self, name: StopSignal) -> None:
        """Interrupt the script as if it had no handlers."""
        if name == "SIGINT":
            raise KeyboardInterrupt
        self._terminate()
