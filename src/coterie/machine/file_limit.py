"""Raises the limit on the number of open files."""

try:
    import resource
except ImportError:  # Windows has no such limit
    HAS_FILE_LIMIT = False
else:
    HAS_FILE_LIMIT = True

MAX_OPEN_FILES = 1 << 16  # Each connection needs one, and the default soft limit is often 1024.


def allow_many_connections() -> None:
    """Raise the soft limit of this process, as far as its hard limit allows."""
    if not HAS_FILE_LIMIT:
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
