"""Decides which replica computes which rows. Replicas take rows as they finish others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice

from coterie.leases import Span

CHUNK_S = 2.0  # the work that a lost replica takes with it
MAX_CHUNK_BYTES = 8 << 20
MAX_CHUNK_ROWS = 4096
MAX_GROWTH = 4
# After this many losses, rows run one at a time, which finds a row that crashes replicas.
SUSPECT_LOSSES = 2
MAX_LOSSES = 4
CRASHES = f"Replicas stopped {MAX_LOSSES} times while they computed this row. Check the row."


@dataclass(eq=False)
class Chunk:
    start: int
    stop: int
    num_losses: int = 0
    refusals: dict[Hashable, str] = field(default_factory=dict)  # of a single row, by replica

    @property
    def is_suspect(self) -> bool:
        return self.num_losses >= SUSPECT_LOSSES


@dataclass
class Load:
    """How many rows a replica takes, and the chunks that it is computing."""

    chunk_rows: int
    max_chunks: int
    adapts: bool = True
    chunk_s: float = CHUNK_S
    chunks: dict[Chunk, bool] = field(default_factory=dict)  # True for a copy of another's chunk


class Schedule:
    """The rows that are waiting or being computed."""

    def __init__(self, spans: Iterable[Span], is_divisible: bool = True) -> None:
        self.loads: dict[Hashable, Load] = {}
        self._waiting = [Chunk(*span) for span in spans][::-1]  # The last one is next.
        self._refused: list[Chunk] = []
        self._is_divisible = is_divisible

    @property
    def is_done(self) -> bool:
        return not (self._waiting or self._refused or any(e.chunks for e in self.loads.values()))

    def assign(self) -> Iterator[tuple[Hashable, Chunk]]:
        """Give chunks to the replicas that have room, one to each in turn."""
        while given := [(key, chunk) for key in self.loads if (chunk := self._take(key))]:
            yield from given

    def upcoming(self, replica: Hashable, num_chunks: int) -> list[Span]:
        """Return the next chunks of a replica that works alone, on chunks of a fixed size.

        >>> schedule = Schedule([(0, 5), (7, 20)])
        >>> schedule.loads["own"] = Load(4, 1, adapts=False)
        >>> schedule.upcoming("own", 3)
        [(0, 4), (4, 5), (7, 11)]
        """
        size = self.loads[replica].chunk_rows
        spans = (
            (start, min(start + size, rest.stop))
            for rest in reversed(self._waiting)
            for start in range(rest.start, rest.stop, size)
        )
        return [*islice(spans, num_chunks)] if self._is_divisible else []

    def _take(self, replica: Hashable) -> Chunk | None:
        load = self.loads[replica]
        if len(load.chunks) >= load.max_chunks or any(each.is_suspect for each in load.chunks):
            return None
        if chunk := next((each for each in self._refused if replica not in each.refusals), None):
            self._refused.remove(chunk)
        elif len(self._refused) >= load.max_chunks:  # A broken replica would refuse every row.
            return None
        elif not self._waiting:
            return self._copy(replica)
        elif self._waiting[-1].is_suspect and load.chunks:
            return None
        else:
            chunk = self._waiting.pop()
            stop = chunk.start + (1 if chunk.is_suspect else self._num_rows(load, chunk))
            if stop < chunk.stop and self._is_divisible:
                self._waiting.append(replace(chunk, start=stop))
                chunk = replace(chunk, stop=stop)
        load.chunks[chunk] = False
        return chunk

    def _num_rows(self, load: Load, rest: Chunk) -> int:
        """Shorten long chunks towards the end, so that all replicas finish together."""
        num_in_flight = sum(each.chunk_rows * each.max_chunks for each in self.loads.values())
        share = max((rest.stop - rest.start) / num_in_flight, CHUNK_S / load.chunk_s)
        return max(1, int(load.chunk_rows * min(1, share)))

    def _copy(self, replica: Hashable) -> Chunk | None:
        """Let an idle replica repeat an open chunk, so that a slow one cannot delay the end."""
        own = self.loads[replica].chunks
        if not all(own.values()):
            return None
        counts = Counter(chunk for load in self.loads.values() for chunk in load.chunks)
        others = (c for c in counts if not (c in own or c.is_suspect or replica in c.refusals))
        for chunk in islice(sorted(others, key=lambda each: (counts[each], -each.start)), 1):
            own[chunk] = True
            return chunk
        return None

    def finish(
        self,
        replica: Hashable,
        chunk: Chunk,
        errors: dict[int, str],
        seconds: float,
        num_bytes: int,
    ) -> None:
        """Record the first result of a chunk, and fit the replica's chunks to its speed."""
        for each in self.loads.values():
            each.chunks.pop(chunk, None)
        for row, text in errors.items():
            self._refused.append(Chunk(row, row + 1, 0, {**chunk.refusals, replica: text}))
        load, num_good = self.loads[replica], chunk.stop - chunk.start - len(errors)
        if load.adapts and not (chunk.refusals or chunk.num_losses):
            fitting = num_good * min(load.chunk_s / max(seconds, 1e-6), MAX_CHUNK_BYTES / num_bytes)
            load.chunk_rows = max(
                1, min(int(fitting), MAX_GROWTH * load.chunk_rows, MAX_CHUNK_ROWS)
            )

    def lose(self, replica: Hashable, has_crashed: bool) -> dict[int, str]:
        """Take back the chunks of a replica, and return the rows that are given up."""
        given_up: dict[int, str] = {}
        for chunk in reversed(self.loads.pop(replica).chunks):
            if any(chunk in load.chunks for load in self.loads.values()):
                continue
            chunk.num_losses += has_crashed
            if chunk.num_losses < MAX_LOSSES:
                self._waiting.append(chunk)
            else:
                given_up |= dict.fromkeys(range(chunk.start, chunk.stop), CRASHES)
        return given_up

    def bad_rows(self) -> dict[int, str]:
        """Remove and return the rows that every replica has refused."""
        bad = {c: None for c in self._refused if self.loads and c.refusals.keys() >= {*self.loads}}
        self._refused = [each for each in self._refused if each not in bad]
        return {each.start: next(iter(each.refusals.values())) for each in bad}
