"""Compares the files that queued jobs have left with those of their direct runs."""

import os
import re
import stat
from collections import Counter
from dataclasses import dataclass, replace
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
    verdict: str  # "same", "named" or "wrong"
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


def judge(before, direct_runs, actual, copies, notes):
    """Return the outcome of one job, or of two that ran at once.

    Args:
        before: The entries before any run.
        direct_runs: For each job, the entries after it has run directly and alone.
        actual: The entries after the jobs, without their run folders.
        copies: The entries of their run folders, and those that stay on other machines.
        notes: For each screen, the notes that it shows for the jobs.
    """
    differences = _differences(before, direct_runs, actual)
    causes = []
    for path, difference in sorted(differences.items()):
        if silent := [screen for screen, text in notes.items() if not _is_named(path, text)]:
            causes.append(f"{path} {difference}, and no note in {' or '.join(silent)} names it.")
    if not differences and any(notes.values()):
        causes.append("There is a note although no file differs.")
    if len(direct_runs) > 1:
        causes += _losses(before, direct_runs, actual | copies, differences)
        causes += _mixtures(before, direct_runs, actual, copies, differences)
    if causes:
        return Outcome("wrong", tuple(causes))
    return Outcome("named" if differences else "same")


def _differences(before, direct_runs, actual):
    differences = {}
    for path in {*before, *actual}.union(*direct_runs):
        old = before.get(path)
        new = actual.get(path)
        written = [run.get(path) for run in direct_runs if run.get(path) != old]
        wrong = [each for each in written or [old] if each != new]
        if wrong and not _is_merged(old, written, new):
            differences[path] = _describe(wrong[0], new)
    if len(direct_runs) > 1 and any(path in run for run in direct_runs for path in differences):
        # What could not stay in its place may be under a new name. The note can use the old one.
        known = [_bare(entry) for run in direct_runs for entry in run.values()]
        for path in set(actual).difference(before, *direct_runs):
            if _bare(actual[path]) in known:
                del differences[path]
    # A folder that is missing or extra is named well enough by the files in it.
    parents = {parent for path in differences for parent in path.parents}
    return {
        path: text
        for path, text in differences.items()
        if path not in parents or text not in ("is missing", "should not exist")
    }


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


def _is_named(path, text):
    names = [str(PurePosixPath(*path.parts[1:end])) for end in range(2, len(path.parts) + 1)]
    patterns = (rf"(?<![\w.-]){re.escape(name)}/?(?![\w/-]|\.\w)" for name in names)
    return any(re.search(pattern, text) for pattern in patterns)


def _bare(entry):
    return replace(entry, targets=())


def _losses(before, direct_runs, everything, differences):
    def is_kept(path, entry):
        names = (p.name for p, each in everything.items() if each.content == entry.content)
        return any(path.stem in name for name in names)

    return [
        f"One job's version of {path} is lost."
        for run in direct_runs
        for path in sorted({*differences} & {*run})
        if run[path] != before.get(path) and run[path].kind == "file"
        if not is_kept(path, run[path])
    ]


def _mixtures(before, direct_runs, actual, copies, differences):
    """Check the folders in which both jobs have written different files of the same name."""
    first, second = direct_runs
    contested = {}
    for path in sorted({*differences} & {*first} & {*second}):
        versions = [_bare(first[path]), _bare(second[path])]
        if versions[0] != versions[1] and before.get(path) not in (first[path], second[path]):
            contested.setdefault(path.parent, []).append(path)
    everything = actual | copies
    causes = []
    for folder, paths in contested.items():
        trees = [_tree(run, folder) for run in direct_runs]
        # A folder that keeps earlier files is shared, so only the contested files must agree.
        if _tree(before, folder).items() & trees[0].items() & trees[1].items():
            is_mixed = all(any(actual.get(p) == run[p] for p in paths) for run in direct_runs)
        else:
            is_mixed = folder in actual and _tree(actual, folder) not in trees
            found = [_tree(everything, p) for p, e in everything.items() if e.kind == "folder"]
            if not all(tree in found for tree in trees):
                causes.append(f"One job's version of {folder} is nowhere whole.")
        if is_mixed:
            causes.append(f"{folder} mixes the files of both jobs.")
    return causes


def _tree(entries, folder):
    return {
        path.relative_to(folder): (entry.kind, entry.content)
        for path, entry in entries.items()
        if folder in path.parents and entry.kind != "folder"
    }
