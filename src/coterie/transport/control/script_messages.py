"""Messages of users' own scripts to the coordinator, and through it to one another."""

from __future__ import annotations

from typing import Literal

from coterie.config.trackers import TrackerName
from coterie.transport.control.messages import WireMessage


class SharedValue(WireMessage):
    """A value of one script for the others; the coordinator answers with that of the first.

    Repeated until the answer comes, since the first agent may have left.
    """

    kind: Literal["shared-value"] = "shared-value"
    key: str  # the same on all agents
    value: str  # as JSON


class TrackersWanted(WireMessage):
    """The script has named experiment trackers in `coterie.join`."""

    kind: Literal["trackers-wanted"] = "trackers-wanted"
    trackers: list[TrackerName]


class ScriptEndedEarly(WireMessage):
    """The user's script ended before it received a batch."""

    kind: Literal["script-ended-early"] = "script-ended-early"
    reason: str = ""  # the exception; empty if it ended normally
    output: str = ""  # its traceback, or what it printed
