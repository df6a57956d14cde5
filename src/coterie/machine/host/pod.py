"""Tells Kubernetes why a container has ended."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

TERMINATION_LOG = Path("/dev/termination-log")
MAX_MESSAGE_BYTES = 4000  # Kubernetes would drop the start of a longer message.


def is_pod_command() -> bool:
    """Return whether this process is the command of a container on Kubernetes."""
    return "KUBERNETES_SERVICE_HOST" in os.environ and 1 in (os.getpid(), os.getppid())


def report_termination(reason: str) -> None:
    """Write the message that `kubectl describe pod` shows once the container has ended."""
    if is_pod_command():
        with suppress(OSError):
            TERMINATION_LOG.write_bytes(reason.encode(errors="replace")[:MAX_MESSAGE_BYTES])
