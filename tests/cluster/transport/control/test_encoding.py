"""Agents of other release series are refused, whatever else their messages contain."""

from __future__ import annotations

import json

import pytest

from coterie.cluster.transport.control.encoding import incompatibility


def frame(**fields: object) -> bytes:
    return json.dumps({"kind": "hello", "name": "ann", **fields}, separators=(",", ":")).encode()


@pytest.mark.parametrize(
    ("found", "own", "is_refused"),
    [
        ("0.1.0", "0.1.0", False),
        ("0.1.9", "0.1.0", False),
        ("0.2.0", "0.1.0", True),
        ("1.1.0", "1.0.0", True),
        ("0+unknown", "0.1.0", False),  # a checkout that is not installed
        ("0.1.0", "0+unknown", False),
    ],
)
def test_releases_of_one_series_are_compatible(found, own, is_refused):
    assert bool(incompatibility(frame(version=found), own)) is is_refused


def test_the_version_is_read_where_an_agent_introduces_itself_again():
    hello = {"kind": "hello", "version": "0.3.0", "colour": "blue"}
    again = json.dumps({"kind": "reconnected", "hello": hello}, separators=(",", ":")).encode()
    assert "has 0.3.0" in incompatibility(again, "0.1.0")


@pytest.mark.parametrize(
    "invalid",
    [
        b'{"kind":"hello"',
        b'{"kind":"hello"}[',
        b'{"kind":"reconnected","hello":[]}',
        b'{"kind":"hello","version":7}',
        b'{"kind":"hello","version":' + b"[" * 100_000,
        b'{"kind":"heartbeat","version":"9.9"}',
        b"",
    ],
)
def test_other_messages_are_left_to_validation(invalid):
    assert incompatibility(invalid, "0.1.0") == ""
