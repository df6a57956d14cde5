"""Tells a joined machine which files the script has written, and serves those that it asks for.

A listing has names, sizes and times. Not even the hashes of a file leave before it is asked for.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from coterie.cluster.transport.fetch.files import BlockServer, FileInfo, describe
from coterie.cluster.transport.fetch.shared_folder import Entry, SharedFolder
from coterie.runs.folder.written_files import Record, key_of

HOME = "the run's machine"


@dataclass
class Listing:
    """The response to one request of an agent.

    Unless the run `shares_data`, an agent gets only the files that hold the state of training.
    """

    folder: SharedFolder
    agent: str
    shares_data: bool
    blocks: BlockServer = field(default_factory=BlockServer)

    def changes(self, known: Mapping[str, str]) -> list[Entry]:
        """Return all that differs from the agent's versions, without the content of files."""
        files = self.folder.files
        records = files.records.all()
        entries = list[Entry]()
        for record in records.values():
            if record.state != "moved":
                with suppress(OSError):  # The script has just deleted it.
                    entries += self._list(record, known)
        gone = (files.exchanged.all().keys() - records.keys()) & known.keys()
        gone = {name for name in gone if not os.path.lexists(files.project / name)}
        entries += [Entry(name=name, state="deleted") for name in gone]
        folders = {f"{each.as_posix()}/" for name in gone for each in Path(name).parents}
        for name in (folders | known.keys()) & records.keys():
            if records[name].state == "moved":
                entries += _with_origin(self.folder.describe(records[name]))
        return entries

    def contents(self, wanted: Mapping[str, FileInfo | None]) -> list[Entry]:
        """Return the wanted files that still exist. Those that are being written lack content."""
        entries = list[Entry]()
        for name, copy in wanted.items():
            record = self.folder.files.records.get(name)
            if record is not None and record.state not in ("moved", "folder"):
                with suppress(OSError):  # The script has just deleted it.
                    entries += self._serve(record, copy) or self._name(record)
        return entries

    def _list(self, record: Record, known: Mapping[str, str]) -> list[Entry]:
        name = record.name
        files = self.folder.files
        is_known = known.get(name) == record.version
        if record.state == "folder":
            return [] if is_known else _with_origin(self.folder.describe(record))
        if not os.path.lexists(files.project / name):
            return [Entry(name=name, state="missing")] if name in known else []
        if is_known and files.own(name):
            return []
        entries = self._name(record)
        exchanged = files.exchanged.get(name)
        if entries and (exchanged is None or exchanged.version != record.version):
            files.exchanged.put(record)
        return entries

    def _name(self, record: Record) -> list[Entry]:
        entry = self.folder.describe(record, has_content=False)
        update = {"is_withheld": self._is_withheld(record)}
        return _with_origin(entry and entry.model_copy(update=update))

    def _serve(self, record: Record, copy: FileInfo | None) -> list[Entry]:
        path = self.folder.files.project / record.name
        entry = self.folder.describe(record)
        if entry is None and record.state == "open" and record.is_appended:
            entry, path = self._copy_log(record)
        # A machine that has the same content already learns nothing from it.
        if entry is None or (self._is_withheld(record) and entry.info != copy):
            return []
        if entry.state != "link":
            self.blocks.add_described(path, entry.info)
        return _with_origin(entry)

    def _copy_log(self, record: Record) -> tuple[Entry | None, Path]:
        """Describe what a file holds now, although its writer goes on appending to it."""
        source = self.folder.files.project / record.name
        copy = self.folder.incoming / key_of(f"for {self.agent}/{record.name}")
        entry = self.folder.describe(record, has_content=False)
        if entry is None:
            return None, copy
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, copy)
        return entry.model_copy(update={"info": describe(copy), "has_content": True}), copy

    def _is_withheld(self, record: Record) -> bool:
        is_harmless = record.is_state or record.state == "link" or record.origin == self.agent
        return not (self.shares_data or is_harmless)


def _with_origin(entry: Entry | None) -> list[Entry]:
    return [entry.model_copy(update={"origin": entry.origin or HOME})] if entry else []
