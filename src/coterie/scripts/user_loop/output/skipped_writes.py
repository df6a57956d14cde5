"""Notices that the main process was lost at a place where only it would have written a file."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.cluster.transport.control.messages import RestartNeeded

MISSED_REASON = "The main process on {agent} was lost after step {step:,}, where it may have saved."


class SkippedWrites:
    """Follows when this agent's script has left its work to the main process."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._left_to: tuple[str, int, int] | None = None  # the agent, the round and the step

    def note_role(self, first: str, committed_round: int, step: int) -> None:
        """Note that the script has been told whether it is the main process."""
        if first != self._name:
            self._left_to = first, committed_round, step

    def forget(self) -> None:
        """Note that the main process has caught up, because it hands over its role."""
        self._left_to = None

    def missed_work(self, members: Sequence[str], committed_round: int) -> RestartNeeded | None:
        """Ask for a restart once, if this agent succeeds a main process that got no further."""
        if self._left_to is None or not members or self._left_to[0] in members:
            return None
        (agent, asked_round, step), self._left_to = self._left_to, None
        if members[0] != self._name or committed_round > asked_round:
            return None
        return RestartNeeded(reason=MISSED_REASON.format(agent=agent, step=step))
