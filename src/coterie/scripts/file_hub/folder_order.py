"""Finds the folders that may be incomplete, because no barrier has ordered their changes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate

from coterie.cluster.transport.fetch.shared_folder import FolderUse, is_hidden
from coterie.runs.folder.written_files import (
    Record,
    WrittenFiles,
    folder_of,
    is_within,
    names_below,
    stamp_of,
)

HUB = ""  # stands for the run's machine, as in `Record.origin`


@dataclass(frozen=True)
class TimedUse:
    """A machine's use of a folder.

    On the run's clock, `time_ns` is when the files had arrived, or when the hub first took them.
    """

    machine: str
    use: FolderUse
    time_ns: int


def may_have_missed(taking: TimedUse, filling: TimedUse) -> bool:
    """Return whether a machine may have taken a folder before another one's files were in it."""
    taken, filled = taking.use, filling.use
    if taking.machine == filling.machine or not is_within(filled.folder, taken.folder):
        return False
    if is_hidden(f"{filled.folder}/"):  # Such files never arrive.
        return taken.action == "moved" or bool(taken.targets) or is_hidden(f"{taken.folder}/")
    if filled.interval and (filled.interval != taken.interval or filled.step > taken.step):
        return False
    # Only the run's machine receives files between barriers.
    return not (taking.machine == HUB and filled.is_sent and filling.time_ns < taking.time_ns)


def has_missed(reading: TimedUse, written: Record) -> bool:
    """Return whether a machine has opened or listed too early to get another one's file."""
    use = reading.use
    is_due = written.interval == use.interval and written.step <= use.step
    writer = HUB if written.is_renamed else written.origin
    if not is_due or writer == reading.machine or written.state != "finished":
        return False
    if use.action == "missed" and use.time_ns < written.written_ns:
        return False  # In a common folder, the file would have been missing too.
    if use.action == "listed":
        return written.name.partition("/")[0] not in use.targets
    return written.version not in use.targets and written.stamp not in use.targets


def _found_after_deletion(uses: list[TimedUse]) -> Iterator[str]:
    """Yield the paths that a machine has found although only another one had deleted them."""
    deletions = defaultdict[tuple[str, str], list[TimedUse]](list)
    for each in uses:
        if each.use.action == "deleted":
            deletions[each.use.interval, "".join(each.use.targets)].append(each)
    for reading in (each for each in uses if each.use.action in ("seen", "opened")):
        use = reading.use
        name = use.folder if use.action == "opened" else "".join(use.targets)
        paths = accumulate(name.split("/"), "{}/{}".format)
        found = [each for path in paths for each in deletions[use.interval, path]]
        is_foreign = all(each.machine != reading.machine for each in found)
        if is_foreign and any(each.use.step <= use.step for each in found):
            yield name


class FolderOrderCheck:
    """Compares the uses of folders that all machines have reported."""

    def __init__(self, files: WrittenFiles) -> None:
        self._files = files
        self._uses: dict[tuple[str, bool, str], TimedUse] = {}
        self._checked: set[tuple[str, bool]] = set()  # identifies the uses at the last check
        self.incomplete: set[str] = set()
        self.missed: set[str] = set()  # the files that a rank has opened or listed too early

    def add(self, machine: str, use: FolderUse, now_ns: int) -> None:
        """Note what another machine has reported."""
        self._uses[machine, use.action == "filled", use.folder] = TimedUse(machine, use, now_ns)

    def find_missed(self, offered: Mapping[str, Collection[str]]) -> set[str]:
        """Return the files that are new in `missed`. `offered` has each machine's files."""
        records = self._files.records.all()
        uses = self._all_uses()
        found = {n for n in _found_after_deletion(uses) if not stamp_of(self._files.project / n)}
        paths = sorted(f"{name}/" for name in records)
        for each in uses:
            if each.use.action == "listed":
                names = records.keys() - offered.get(each.machine, ())
            elif each.use.action == "opened":
                names = records.keys() & {each.use.folder}
            elif each.use.action == "missed":
                names = {path[:-1] for path in names_below(each.use.folder[:-1], paths)}
            elif each.use.action == "unfollowed":
                folder = "".join(each.use.targets)
                below = {path[:-1] for path in names_below(folder, paths)}
                names = below if folder else {name for name in records if not folder_of(name)}
            else:
                continue
            found |= {name for name in names if has_missed(each, records[name])}
        found -= self.missed
        self.missed |= found
        return found

    def _all_uses(self) -> list[TimedUse]:
        records = [*self._files.filled.all().values(), *self._files.taken.all().values()]
        uses = [TimedUse(HUB, FolderUse.of(each), each.written_ns) for each in records]
        return [*uses, *self._uses.copy().values()]

    def find_incomplete(self, offered: Mapping[str, Collection[str]]) -> set[str]:
        """Return the folders that are new in `incomplete`. `offered` has each machine's files."""
        uses = self._all_uses()
        takings = [each for each in uses if each.use.action in ("moved", "read")]
        fillings = [each for each in uses if each.use.action == "filled"]
        # A long run has many folders, so only the intervals with news are compared again.
        news = [each for each in uses if _identity(each) not in self._checked]
        self._checked = {*map(_identity, uses)}
        intervals = {each.use.interval for each in news}
        new = [each for each in takings if each.use.interval in intervals or "" in intervals]
        found = set[str]()
        for taking in new:
            for writer in {each.machine for each in fillings if may_have_missed(taking, each)}:
                found |= self._affected(taking, writer, takings, offered)
        for _ in new:  # An incomplete folder stays so under its next name, and so does its copy.
            sources = found | self.incomplete
            passed_on = {
                target
                for each in new
                if any(is_within(folder, each.use.folder) for folder in sources)
                for target in each.use.targets
            }
            if passed_on <= found:
                break
            found |= passed_on
        found -= self.incomplete
        self.incomplete |= found
        return found

    def _affected(
        self,
        taking: TimedUse,
        writer: str,
        takings: list[TimedUse],
        offered: Mapping[str, Collection[str]],
    ) -> set[str]:
        use = taking.use
        by_writer = [each.use for each in takings if each.machine == writer]
        if any(each.version == use.version for each in by_writer):  # Both work in one folder.
            return set()
        # Both machines may have written the same files, as when each downloads a dataset.
        has_late_file = any(
            record.origin == writer and name not in offered.get(taking.machine, ())
            for name, record in self._files.records.all().items()
            if is_within(name, use.folder) and record.state in ("finished", "unfinished")
        )
        if use.action == "read":
            if is_hidden(f"{use.folder}/"):
                return {*use.targets} or {use.folder}
            return ({*use.targets} or {use.folder}) if has_late_file else set()
        # Each machine may rename its own folder.
        own = {name for each in by_writer if each.folder == use.folder for name in each.targets}
        missed = {*use.targets} - own
        is_left_behind = has_late_file and (missed or not use.targets)
        return missed | {use.folder} if is_left_behind else missed


def _identity(timed: TimedUse) -> tuple[str, bool]:
    return timed.use.version, timed.use.is_sent
