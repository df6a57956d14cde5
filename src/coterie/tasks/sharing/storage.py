"""Keeps the samples that this machine has received, in memory and on disk."""

from __future__ import annotations

import os
import threading
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from coterie.tasks.sharing.disk import KeptFile, SampleFile, open_kept, open_temporary
from coterie.tasks.sharing.link import RemoteStore

ENTRY_BYTES = 220  # what Python needs for a sample in memory in addition to its content

Key = tuple[RemoteStore, int]


@dataclass
class StorageLimits:
    """How much memory received samples may take, and whether they may outlive the run."""

    memory_bytes: int  # Half of it remains for samples that pass through.
    spill_bytes: int | None = None  # The disk is preferred once this much memory is taken.
    keeps_samples: bool = False


class SampleStorage:
    """Holds each sample until the run ends, for as long as there is room.

    Nothing that is held is ever replaced, since every epoch would otherwise replace all samples
    before it reads them again. The other samples, and those that are used only once, pass through a
    buffer in memory. A forked process shares the disk, and reads what the memory held at the fork.
    """

    def __init__(self, limits: StorageLimits) -> None:
        self.limits = limits
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._files: dict[RemoteStore, SampleFile] = {}
        self._held: dict[Key, bytes] = {}
        self._passing: OrderedDict[Key, bytes] = OrderedDict()
        self._held_bytes = self._passing_bytes = 0

    @property
    def memory_bytes(self) -> int:
        """The memory that samples take."""
        return self._held_bytes + self._passing_bytes

    @property
    def buffer_bytes(self) -> int:
        """The memory that is left for samples that pass through."""
        return self.limits.memory_bytes - self._held_bytes

    def add_store(self, store: RemoteStore, identity: str) -> None:
        """Open a dataset's file, before any fork. Later runs find it by `identity`."""
        if store.varies or not store.is_reused:
            return
        name, num = store.address["key"], store.num_samples
        kept = open_kept(name, identity, num) if self.limits.keeps_samples else None
        if (file := kept or open_temporary(num)) is not None:
            self._files[store] = file

    def close(self) -> None:
        """Close the files, which deletes those that are not kept."""
        while self._files and os.getpid() == self._pid:
            self._files.popitem()[1].close()

    def has_room(self, store: RemoteStore, num_bytes: int) -> bool:
        """Return whether samples of this size would be held."""
        file = self._files.get(store)
        has_disk = file is not None and not file.is_full
        return has_disk or (store.is_reused and self._fits(num_bytes, self.limits.memory_bytes))

    def not_held(self, store: RemoteStore, indices: Iterable[int]) -> list[int]:
        """Return the indices whose samples are absent, or only pass through."""
        file = self._files.get(store, ())
        return [index for index in indices if not ((store, index) in self._held or index in file)]

    def missing(self, store: RemoteStore, indices: Iterable[int]) -> list[int]:
        """Return the indices whose samples are absent."""
        return [i for i in self.not_held(store, indices) if (store, i) not in self._passing]

    def get(self, store: RemoteStore, indices: Iterable[int]) -> dict[int, bytes]:
        """Return those of the samples that are here."""
        file = self._files.get(store)
        found = {}
        for index in indices:
            sample = self._held.get((store, index), self._passing.get((store, index)))
            if sample is None and file is not None:
                sample = file.read(index)
            if sample is not None:
                found[index] = sample
        return found

    def earlier(self, store: RemoteStore, indices: Iterable[int]) -> dict[int, bytes]:
        """Return the samples that earlier runs left on disk. They may be outdated."""
        file = self._files.get(store)
        return file.earlier(indices) if isinstance(file, KeptFile) else {}

    def put(
        self, store: RemoteStore, samples: Mapping[int, bytes], earlier: Mapping[int, bytes]
    ) -> None:
        """Store the source's samples. Those that equal the `earlier` ones are on disk already."""
        file = self._files.get(store)
        new = {index: sample for index, sample in samples.items() if sample != earlier.get(index)}
        if isinstance(file, KeptFile):
            for index in samples.keys() - new.keys():
                file.confirm(index)
        is_own = os.getpid() == self._pid  # Otherwise each DataLoader worker would fill its memory.
        prefers_memory = is_own and not isinstance(file, KeptFile)
        is_held = (
            (prefers_memory and self._hold(store, new, self._preferred_bytes))
            or (file is not None and file.write(new))
            or (is_own and self._hold(store, new, self.limits.memory_bytes))
        )
        if is_own:
            with self._lock:
                store.num_cached += len(samples) - (0 if is_held else len(new))
                self._pass_through(store, {} if is_held else new)

    @property
    def _preferred_bytes(self) -> int:
        spill_bytes, memory_bytes = self.limits.spill_bytes, self.limits.memory_bytes
        return memory_bytes if spill_bytes is None else min(memory_bytes, 2 * spill_bytes)

    def _fits(self, num_bytes: int, memory_bytes: int) -> bool:
        return self._held_bytes + num_bytes <= memory_bytes // 2

    def _hold(self, store: RemoteStore, samples: Mapping[int, bytes], memory_bytes: int) -> bool:
        num_bytes = sum(len(sample) + ENTRY_BYTES for sample in samples.values())
        with self._lock:
            if not (store.is_reused and self._fits(num_bytes, memory_bytes)):
                return False
            self._held.update(((store, index), sample) for index, sample in samples.items())
            self._held_bytes += num_bytes
        return True

    def _pass_through(self, store: RemoteStore, samples: Mapping[int, bytes]) -> None:
        for index, sample in samples.items():
            if (store, index) not in self._passing:
                self._passing[store, index] = sample
                self._passing_bytes += len(sample) + ENTRY_BYTES
        while self._passing and self._passing_bytes > self.buffer_bytes:
            self._passing_bytes -= len(self._passing.popitem(last=False)[1]) + ENTRY_BYTES
