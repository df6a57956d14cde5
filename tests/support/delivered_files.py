"""Compares the files that queued jobs have left with those of their direct runs."""

import os
import re
import stat
from collections import Counter
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

PROJECT = "project"


@dataclass(frozen=True)
class Entry:
    """A file, folder or link. Absolute paths are cut from `content`, and described in `targets`."""

    kind: str
    mode: int = 0
    content: bytes = b""
    targets: tuple = ()


@dataclass(frozen=True)
class Outcome:
    verdict: str  # "same", "repeated", "not done" or "wrong"
    causes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Disk:
    """What one user sees of a study. Keys begin with `project`, `home` or `tmp`."""

    top: Path  # contains the disks of all machines
    root: Path  # contains `home` and `tmp`
    project: Path
    study: str

    def read(self):
        return self._read_below(self.project, PROJECT, self.project.iterdir()) | self.read_outside()

    def read_outside(self):
        found = {}
        for name in ("home", "tmp"):
            folder = self.root / name
            tops = [*folder.glob(f"{self.study}*"), *folder.glob(f".cache/{self.study}*")]
            found |= self._read_below(folder, name, tops)
        return found

    def _read_below(self, folder, name, tops):
        found = {}
        for path in tops:
            if path.name != "__pycache__":
                entry = found[PurePosixPath(name, path.relative_to(folder))] = self._entry(path)
                if entry.kind == "folder":
                    found |= self._read_below(folder, name, path.iterdir())
        return found

    def _entry(self, path):
        if path.is_symlink():
            return Entry("link", 0, os.fsencode(path.readlink().name), (self._target(path),))
        mode = stat.S_IMODE(path.stat().st_mode)
        if path.is_dir():
            return Entry("folder", mode)
        content = path.read_bytes() if path.is_file() else b""
        pattern = re.escape(os.fsencode(self.top)) + rb'[^\s"]*'
        targets = [self._target(Path(os.fsdecode(each))) for each in re.findall(pattern, content)]
        return Entry("file", mode, re.sub(pattern, b"PATH", content), tuple(targets))

    def _target(self, path):
        """Describe what a path leads to. The test sees other machines' disks, but a user cannot."""
        path = path.resolve()
        if not path.is_relative_to(self.root) or not path.exists():
            return None
        return sorted(os.listdir(path)) if path.is_dir() else path.read_bytes()


def judge(before, direct_runs, sequences, actual):
    """Return how the files of some jobs differ from those of their direct runs.

    Args:
        before: The entries before any run.
        direct_runs: For each job that is done, the entries after it has run directly and alone.
        sequences: The entries after these runs have followed each other, for each order.
        actual: The entries after the jobs, without their run folders.
    """
    if actual in sequences:
        return []
    differences = []
    for path in sorted({*before, *actual}.union(*direct_runs)):
        old = before.get(path)
        new = actual.get(path)
        written = [run.get(path) for run in direct_runs if run.get(path) != old]
        wrong = [each for each in written or [old] if each != new]
        if wrong and not _is_merged(old, written, new):
            differences.append(f"{path} {_describe(wrong[0], new)}.")
    return differences


def _describe(expected, actual):
    if actual is None:
        return "is missing"
    if expected is None:
        return "should not exist"
    if expected.kind != actual.kind:
        return f"is a {actual.kind} instead of a {expected.kind}"
    if expected.content != actual.content:
        return "has other contents"
    if expected.mode != actual.mode:
        return f"has mode {actual.mode:o} instead of {expected.mode:o}"
    return "has a broken path" if None in actual.targets else "has a path to other contents"


def _is_merged(old, written, new):
    """Return whether a file has its earlier lines, followed by those that two jobs appended."""
    start = old.content if old else b""
    if len(written) < 2 or not all(e and e.content.startswith(start) for e in (*written, new)):
        return False
    first, second, both = (
        Counter(each.content[len(start) :].splitlines(keepends=True)) for each in (*written, new)
    )
    return bool(both) and first + second == both and new.mode == written[0].mode
