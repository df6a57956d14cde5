"""Notices that the main process was lost at a place where only it would have written a file."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.runs.folder.written_files import folder_of
from coterie.scripts.write_watcher import current_watcher, unwatched
from coterie.transport.fetch.shared_folder import name_files

SKIPPED_WARNING = (
    "The main process on {agent} was lost after step {step}, where the script has asked which "
    "process is the main one. No other agent repeats what only that process does there, so a file "
    "may be missing or outdated. Check {places}."
)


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

    def warning(self, members: Sequence[str], committed_round: int) -> str:
        """Return a warning once, if this agent succeeds a main process that got no further."""
        if self._left_to is None or not members or self._left_to[0] in members:
            return ""
        (agent, asked_round, step), self._left_to = self._left_to, None
        if members[0] != self._name or committed_round > asked_round:
            return ""
        return SKIPPED_WARNING.format(agent=agent, step=step, places=_places())


def _places() -> str:
    """Name the folders in which the script has saved so far, and its files outside of those."""
    watcher = current_watcher()
    with unwatched():
        records = watcher.files.records.all().values() if watcher else ()
    names = [each.name for each in records if each.state in ("open", "finished", "unfinished")]
    places = {f"{name.partition('/')[0]}/" if folder_of(name) else name for name in names}
    return name_files(places) or "the files that the script saves there"
