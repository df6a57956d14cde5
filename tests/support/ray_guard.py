"""Skips the tests that start Ray, unless no packet can leave this network namespace.

Even with usage statistics off, Ray's head queries the metadata services of clouds, and after
`ray start` it reports to Ray's makers. See docs/clusters.md#security.
"""

from importlib.util import find_spec

import psutil
import pytest


def why_no_ray() -> str:
    """Return why Ray must not start here, or an empty string. This sends nothing."""
    if find_spec("ray") is None:
        return "Ray is not installed."
    if {name for name, each in psutil.net_if_stats().items() if each.isup} != {"lo"}:
        return (
            "Ray contacts outside hosts, so loopback must be the only active interface. "
            "Run `nox -s ray`, or start pytest with tests/support/without_network.sh."
        )
    return ""


# This is decided during collection, before any test adds interfaces for its emulated hosts.
_REASON = why_no_ray()
starts_ray = pytest.mark.skipif(bool(_REASON), reason=_REASON)
