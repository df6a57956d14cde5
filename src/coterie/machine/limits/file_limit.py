"""Sets the limits of this process: its open files, connections, CPU time and memory."""

import math
import socket
import sys
from contextlib import suppress

try:
    import resource
except ImportError:  # Windows has no such limits
    HAS_FILE_LIMIT = False
else:
    HAS_FILE_LIMIT = True

MAX_OPEN_FILES = 1 << 16  # Each connection needs one, and the default soft limit is often 1024.
MAX_UNSENT_BYTES = 1 << 15
# Windows lacks this option. Builds of Python for old versions of Linux lack only its name.
TCP_NOTSENT_LOWAT = 25 if sys.platform == "linux" else getattr(socket, "TCP_NOTSENT_LOWAT", None)


def allow_many_connections() -> None:
    """Raise the soft limit of this process, as far as its hard limit allows."""
    if not HAS_FILE_LIMIT:
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def limit_unsent_bytes(connection: socket.socket, num_bytes: int = MAX_UNSENT_BYTES) -> None:
    """Keep the kernel from holding megabytes for a slow reader, which would then seem silent."""
    if TCP_NOTSENT_LOWAT is not None:
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, num_bytes)


def limit_silence(listener: socket.socket, max_silence_s: float) -> None:
    """Let the kernel close accepted connections whose clients have vanished or stopped reading.

    Other systems than Linux only find vanished clients, and take their own time for that.
    """
    with suppress(OSError):
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if sys.platform == "linux":
            timeout_ms = int(1000 * max_silence_s)
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, math.ceil(max_silence_s))
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)


def limit_process(cpu_s: int, memory_bytes: int) -> None:
    """Have the system end this process, without a core dump, when it exceeds a limit."""
    limits = {"CORE": 0, "CPU": cpu_s, "AS": memory_bytes} if HAS_FILE_LIMIT else {}
    for name, limit in limits.items():
        with suppress(ValueError, OSError):  # macOS does not limit memory.
            resource.setrlimit(getattr(resource, f"RLIMIT_{name}"), (limit, limit))
