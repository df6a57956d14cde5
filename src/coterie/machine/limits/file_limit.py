"""Sets the limits of this process: its open files, connections, CPU time and memory."""

import socket
from contextlib import suppress

try:
    import resource
except ImportError:  # Windows has no such limits
    HAS_FILE_LIMIT = False
else:
    HAS_FILE_LIMIT = True

MAX_OPEN_FILES = 1 << 16  # Each connection needs one, and the default soft limit is often 1024.
MAX_UNSENT_BYTES = 1 << 15


def allow_many_connections() -> None:
    """Raise the soft limit of this process, as far as its hard limit allows."""
    if not HAS_FILE_LIMIT:
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def limit_unsent_bytes(listener: socket.socket) -> None:
    """Keep the kernel from holding megabytes for a slow reader, which would then seem silent."""
    with suppress(AttributeError, OSError):  # Windows lacks the option.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, MAX_UNSENT_BYTES)


def limit_process(cpu_s: int, memory_bytes: int) -> None:
    """Have the system end this process, without a core dump, when it exceeds a limit."""
    limits = {"CORE": 0, "CPU": cpu_s, "AS": memory_bytes} if HAS_FILE_LIMIT else {}
    for name, limit in limits.items():
        with suppress(ValueError, OSError):  # macOS does not limit memory.
            resource.setrlimit(getattr(resource, f"RLIMIT_{name}"), (limit, limit))
