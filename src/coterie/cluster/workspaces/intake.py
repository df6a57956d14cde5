"""Stores the files that other machines have written in a job's workspace at home."""

from __future__ import annotations

import shutil
from pathlib import Path

from coterie.cluster.transport.fetch.download import list_blocks
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.files import block_hash, describe
from coterie.cluster.transport.fetch.progress import check_free_space
from coterie.cluster.transport.fetch.shared_folder import is_code
from coterie.cluster.transport.fetch.upload import IncomingFile
from coterie.cluster.workspaces import roles, tree
from coterie.cluster.workspaces.home import HomeWorkspace
from coterie.cluster.workspaces.messages import OUTSIDE_FOLDER, Entry, entry_of
from coterie.cluster.workspaces.stored_paths import mentions
from coterie.cluster.workspaces.tree import is_within
from coterie.config.project_files import TOOL_FOLDERS


class Intake:
    """Receives a job's outputs, and requests only the blocks that have changed."""

    def __init__(self, home: HomeWorkspace) -> None:
        self._home = home
        self.folder = home.path.with_suffix(".incoming")

    def store_block(self, agent: str, block: bytes) -> bytes:
        (self.folder / block_hash(block)).write_bytes(block)
        return b""

    def take(self, entries: dict[str, Entry], known: tree.Tree, machine: str) -> list[str]:
        """Apply all changes if their content is here, and otherwise return the missing blocks.

        `known` is the workspace as the sender has seen it, and is updated.
        """
        self.folder.mkdir(exist_ok=True)
        present = {name: self._present(name) for name in entries}
        wanted = {
            block: entry.info.block_bytes(number)
            for name, entry in entries.items()
            for number, block in {*enumerate(entry.info.blocks)} - present[name]
        }
        # A full disk or a killed process may have left only a part of a block.
        stored_bytes = {path.name: path.stat().st_size for path in self.folder.iterdir()}
        if missing := [block for block, size in wanted.items() if stored_bytes.get(block) != size]:
            num_bytes = 2 * sum(wanted.values())
            check_free_space(self.folder, num_bytes, "the job's files", "Free some space.")
            return missing
        for name, entry in entries.items():
            item = tree.item_at(self._home.path / name)
            is_changed = present[name] not in (set(), {*enumerate(entry.info.blocks)})
            if is_changed and item != known.get(name) and entry.kind == "file":
                self._keep_other_version(name)
            self._apply(name, entry, self._assemble(name, entry, present[name]), machine)
            if item := tree.item_at(self._home.path / name):
                known[name] = item
        for block in wanted:
            (self.folder / block).unlink()
        return []

    def _keep_other_version(self, name: str) -> None:
        home = self._home
        tree.copy(home.path / name, home.kept_path(name, home.kept / ".other-machines"))
        home.note("two_versions", [name])

    def _is_inside(self, name: str) -> bool:
        folder = (self._home.path / name).parent
        return is_within(name, self._home.plan.roots) and folder.resolve() == folder

    def _present(self, name: str) -> set[tuple[int, str]]:
        path = self._home.path / name
        is_usable = self._is_inside(name) and path.is_file() and not path.is_symlink()
        return {*enumerate(describe(path).blocks)} if is_usable else set()

    def _assemble(self, name: str, entry: Entry, present: set[tuple[int, str]]) -> Path:
        """Build a file from the uploaded blocks and from those `present` in its last version."""
        content = self.folder / "content"
        content.unlink(missing_ok=True)
        file = IncomingFile(content, entry.info)
        for block in list_blocks(name, entry.info):
            if (block.number, block.sha256) in present:
                if not file.add(block.number, block.read(self._home.path / name)):
                    raise FetchError(f"{name} changed at home while another version was arriving.")
            elif not file.add(block.number, (self.folder / block.sha256).read_bytes()):
                (self.folder / block.sha256).unlink()  # The next offer requests it again.
                raise FetchError(f"A block of {name} was damaged in {self.folder}.")
        return content

    def _apply(self, name: str, entry: Entry, content: Path, machine: str) -> None:
        home = self._home
        if is_within(name, [OUTSIDE_FOLDER]):
            if entry.kind in ("file", "folder") and not entry.target:
                home.kept.mkdir(parents=True, exist_ok=True)
                (home.kept / tree.JOB_MARK).touch()
                entry.create(name, home.kept / name, content, shutil.move)
            return
        path = home.path / name
        is_safe = self._is_safe(name, entry, content)
        # A link to a file of the machine arrives as a copy, which has the same content.
        if (entry.is_outer_link and entry.kind != "file") or (entry.kind == "link" and not is_safe):
            home.note("broken_link", [name], machine)
        if entry.kind == "folder" and is_safe:
            home.state.modes.pop(name, None)
            if entry.mode is not None and entry.mode & 0o700 != 0o700:
                home.state.modes[name] = entry.mode
        if entry.kind == "folder" and path.is_dir():
            if is_safe:
                entry.create(name, path, content, shutil.move)
            return
        if not is_safe:
            if entry.kind != "file":
                return
            path = home.kept_path(name, home.kept)
            home.note("set_aside", [name], machine)
        if entry.kind != "file" or path.is_dir():
            tree.remove(path)
        try:
            entry.create(name, path, content, shutil.move)
        except tree.FileLinkError:
            home.note("refused_link", [name], machine)

    def _is_safe(self, name: str, entry: Entry, content: Path) -> bool:
        """Check that a change stays in the project, and adds no code that the project lacks."""
        home = self._home
        is_of_tool = any(TOOL_FOLDERS.fullmatch(each) for each in name.split("/"))
        if is_of_tool or not all(map(self._is_inside, (name, entry.target or name))):
            return False
        relative = home.plan.relative(name).replace("../", "")
        is_hidden = relative.startswith(".") and "/" not in relative
        if entry.kind == "file" and _is_harmless_path_file(relative, content):
            relative = relative.removesuffix(".pth")
        if entry.kind in ("folder", "deleted") or not is_code(relative, content):
            return True
        if entry.kind == "link":
            return False
        if name in home.state.project:  # Only its time or its permissions may change.
            return entry_of(home.path, name).info == entry.info
        if is_hidden and not entry.info.num_bytes:
            return True
        return any(  # Many scripts store a copy of their code with their results.
            entry_of(home.path, each).info == entry.info
            for each, item in home.state.project.items()
            if item.num_bytes == entry.info.num_bytes and roles.is_code(each, item)
        )


def _is_harmless_path_file(name: str, content: Path) -> bool:
    """Check for a `.pth` file that has no import for Python to run, and is not among packages."""
    if not name.endswith(".pth") or "-packages" in name.lower():
        return False
    return is_code(name, content) and not mentions(content, ["import"])
