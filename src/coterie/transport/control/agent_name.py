"""Validates agent names, which appear in file names, strategies, event logs and on screens."""

from __future__ import annotations

import re

from coterie.errors import JoinError
from coterie.runs.process_logs import COORDINATOR
from coterie.transport.control.messages import SERVER

MAX_NAME_LENGTH = 64
RESERVED_NAMES = (SERVER, COORDINATOR)  # used by the run's own processes
_NAME_PATTERN = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9._-]{{0,{MAX_NAME_LENGTH - 1}}}")


def check_agent_name(name: str) -> None:
    """Raise `JoinError` if a name is invalid or reserved.

    >>> check_agent_name("lab-3.local")
    >>> check_agent_name("lab/../../box")
    Traceback (most recent call last):
    coterie.errors.JoinError: 'lab/../../box' is not a valid agent name. ...
    """
    if name in RESERVED_NAMES:
        raise JoinError(
            f"The name {name!r} is reserved for a process of the run itself. Choose another name "
            "with --name."
        )
    if not _NAME_PATTERN.fullmatch(name):
        raise JoinError(
            f"{name!r:.80} is not a valid agent name. Choose one with --name that has at most "
            f"{MAX_NAME_LENGTH} letters, digits, '.', '-' and '_', and does not start with '.' or "
            "'-'."
        )


def to_agent_name(host: str, max_length: int = MAX_NAME_LENGTH) -> str:
    """Convert a host name to a valid agent name.

    >>> to_agent_name("Ann's laptop"), to_agent_name("hub"), to_agent_name("-")
    ('Ann-s-laptop', 'hub-node', 'agent')
    """
    name = re.sub(r"[^A-Za-z0-9._-]", "-", host).lstrip(".-")[:max_length] or "agent"
    return f"{name}-node" if name in RESERVED_NAMES else name
