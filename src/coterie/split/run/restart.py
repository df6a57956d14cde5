"""Reads from the event log what a split run's coordinator needs to know after a crash."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from coterie.runs.log.event_text import Event


@dataclass
class BeforeCrash:
    """What has happened since the user started or resumed the run."""

    elapsed_s: float = 0.0
    num_agents: int = 0  # in the last plan

    @classmethod
    def read(cls, events: Iterable[Event]) -> BeforeCrash:
        """Add up the work of the coordinators that have crashed.

        >>> start = [{"kind": "run"}, {"kind": "progress", "elapsed_s": 5}]
        >>> BeforeCrash.read([*start, *start, {"kind": "coordinator"}, *start])
        BeforeCrash(elapsed_s=10.0, num_agents=0)
        """
        found = cls()
        started_s = 0.0
        is_restart = False
        for event in events:
            match event["kind"]:
                case "coordinator" | "stopped":
                    is_restart = event["kind"] == "coordinator"
                case "run":
                    if not is_restart:
                        found = cls()
                    started_s = found.elapsed_s
                    is_restart = False
                case "progress":
                    found.elapsed_s = started_s + (event.get("elapsed_s") or 0.0)
                case "decision":
                    found.num_agents = len(event["chosen"]["shares"])
        return found
