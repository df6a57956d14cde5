"""Checks that a joining agent runs a compatible version of Coterie.

Messages may differ between release series, so the version is read before a message is validated.
"""

from __future__ import annotations

import json
import re
from typing import Any

import coterie

_INTRODUCTION = re.compile(rb'\{"kind":"(hello|reconnected)"')
UNKNOWN_VERSION = "0+unknown"  # the version of a checkout that was never installed


def release_series(release: str) -> str:
    """Return the part of a version number that compatible releases share.

    >>> release_series("2.13.0+cpu")
    '2.13'
    """
    return ".".join(release.split(".")[:2])


def incompatibility(frame: bytes, own_version: str = coterie.__version__) -> str:
    """Return why a sender's version is refused, or "" if it is accepted or not stated.

    >>> incompatibility(b'{"kind":"hello","name":"ann","version":"0.3.1"}', "0.1.0")
    'This run uses Coterie 0.1.0, but the agent has 0.3.1. Install Coterie 0.1 on every machine.'
    >>> incompatibility(b'{"kind":"hello","name":"ann","version":"0.1.7"}', "0.1.0")
    ''
    """
    if not _INTRODUCTION.match(frame):
        return ""
    found = _version_in(frame)
    series = {release_series(version) for version in (found, own_version)}
    if len(series) == 1 or UNKNOWN_VERSION in series:
        return ""
    return (
        f"This run uses Coterie {own_version}, but the agent has {found or 'an older version'}. "
        f"Install Coterie {release_series(own_version)} on every machine."
    )


def _version_in(frame: bytes) -> str:
    try:
        message: Any = json.loads(frame)
        version = message.get("hello", message).get("version", "")
    except (ValueError, RecursionError, AttributeError):  # it will be refused as invalid
        return UNKNOWN_VERSION
    return version if isinstance(version, str) and len(version) <= 40 else UNKNOWN_VERSION
