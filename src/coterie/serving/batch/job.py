"""Sends the unfinished rows of a job to its replicas, and stores their outputs."""

from __future__ import annotations

import heapq
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from operator import itemgetter
from queue import Empty, SimpleQueue
from typing import Any

from coterie.errors import JobError
from coterie.leases import Span
from coterie.serving.batch.messages import ModelInfo, Part, pack, take, unpack
from coterie.serving.batch.reading import too_many_errors
from coterie.serving.batch.schedule import CHUNK_S, MAX_GROWTH, Chunk, Load, Schedule
from coterie.serving.batch.spool import Spool
from coterie.serving.batch.store import START_AGAIN, Store, digest_of
from coterie.serving.models.model import NOTICE, Arrays

TICK_S = 0.5
# Texts get larger chunks, in which more of them have the same length.
TEXT_CHUNK_S = 8.0
TEXT_BYTES = 1024  # for which a model states its `chunk_rows`
FIRST_SHARE = 8  # A new agent may be slow, so it starts with this fraction of a usual chunk.
CHUNKS_AHEAD = 2

Read = Callable[[Sequence[Span], Callable[[int, int], Arrays]], bytes]


@dataclass(eq=False)
class Replica:
    """A loaded model. `submit` takes the position of a chunk and its packed inputs."""

    name: str  # It is empty for a model in this process.
    model: ModelInfo
    submit: Callable[[int, bytes], Future[bytes]]
    read: Read | None = None  # It packs the first of several spans, and reads the others ahead.
    is_gone: bool = False
    has_crashed: bool = False

    def load(self, row_bytes: int) -> Load:
        if self.model.num_streams:
            return Load(1, self.model.num_streams, adapts=False)
        is_text = self.model.forms[0][0].content == "text" and not self.model.encoding
        if not self.name:  # Fixed chunks give the same rounding in every run.
            factor = min(MAX_GROWTH, max(1, is_text * TEXT_BYTES // row_bytes))
            return Load(factor * self.model.chunk_rows, 1, adapts=False)
        num_rows, chunk_s = (
            max(1, self.model.chunk_rows // FIRST_SHARE),
            TEXT_CHUNK_S if is_text else CHUNK_S,
        )
        return Load(num_rows, 2, chunk_s=chunk_s)  # One chunk travels while the other is computed.


@dataclass
class Replicas:
    """The replicas of a job. Other threads put new ones, errors and wake-ups into `inbox`."""

    inbox: SimpleQueue[Any] = field(default_factory=SimpleQueue)
    ready: list[Replica] = field(default_factory=list)

    def wait(self) -> None:
        """Wait for a moment or until something happens, and raise an error that was reported."""
        with suppress(Empty):
            item = self.inbox.get(timeout=TICK_S)
            while not isinstance(item, BaseException):
                self.ready += [item] if isinstance(item, Replica) else []
                item = self.inbox.get_nowait()
            raise item

    def model(self) -> ModelInfo:
        """Wait for the first replica, and return the description of its model."""
        while not self.ready:
            self.wait()
        return self.ready[0].model


def _without_notices(part: Part) -> Part:
    return part._replace(outputs={n: each for n, each in part.outputs.items() if n != NOTICE})


class BatchJob:
    """Computes each row of a spool that the store lacks. `check` sees the first outputs."""

    def __init__(
        self,
        spool: Spool,
        store: Store,
        max_errors: int | None,
        check: Callable[[Part], object] = bool,
    ) -> None:
        self.spool = spool
        self.store = store
        self.errors = dict(spool.errors)
        self._max_errors = max_errors
        self._check = check
        self._missing = [*self._missing_spans()]
        self.num_done = len(spool) - sum(stop - start for start, stop in self._missing)
        self._calls: dict[tuple[Any, Chunk], tuple[Future[bytes], bytes]] = {}

    def _missing_spans(self) -> Iterator[Span]:
        spool, unread, end = self.spool, sorted(self.spool.errors), 0
        skipped = ((row, row + 1, b"") for row in [*unread, len(spool)])
        for start, stop, digest in heapq.merge(self.store.spans(), skipped):
            exists = stop <= len(spool) and bisect_left(unread, start) == bisect_left(unread, stop)
            if digest and not (exists and digest == digest_of(pack(spool.inputs(start, stop)))):
                raise JobError(
                    f"The input has changed within rows {start + 1:,} to {stop:,}, which are "
                    f"finished. {START_AGAIN}"
                )
            if end < start:
                yield end, start
            end = stop

    def run(self, replicas: Replicas, on_progress: Callable[[int], object] = bool) -> None:
        """Return once every row has outputs or an error. Raise JobError for too many errors."""
        is_divisible = replicas.model().is_divisible
        if not is_divisible and 0 < self.num_done < len(self.spool):
            raise JobError(
                "This model's outputs depend on other rows, so it must compute all rows together. "
                "Remove --resume and --max-errors."
            )
        schedule = Schedule(self._missing, is_divisible)
        due_s = 0.0
        while not schedule.is_done:
            self._follow(replicas, schedule)
            replica: Any
            for replica, chunk in schedule.assign():
                inputs = self._packed(replica, chunk, schedule)
                self._calls[replica, chunk] = (call := replica.submit(chunk.start, inputs)), inputs
                call.add_done_callback(replicas.inbox.put)
            replicas.wait()
            self._collect(schedule)
            if time.monotonic() >= due_s or schedule.is_done:
                self.store.commit()
                on_progress(self.num_done)
                due_s = time.monotonic() + TICK_S
        if len(self.errors) == len(self.spool):
            raise JobError(self.errors[0])

    def _packed(self, replica: Replica, chunk: Chunk, schedule: Schedule) -> bytes:
        if replica.read is None:
            return pack(self.spool.inputs(chunk.start, chunk.stop))
        spans = [(chunk.start, chunk.stop), *schedule.upcoming(replica, CHUNKS_AHEAD)]
        return replica.read(spans, self.spool.inputs)

    def _follow(self, replicas: Replicas, schedule: Schedule) -> None:
        for replica in [*replicas.ready]:
            schedule.loads.setdefault(replica, replica.load(self.spool.row_bytes))
            if replica.is_gone:
                replicas.ready.remove(replica)
                self._add_errors(schedule.lose(replica, replica.has_crashed))

    def _collect(self, schedule: Schedule) -> None:
        for (replica, chunk), (call, inputs) in [*self._calls.items()]:
            if replica not in schedule.loads or chunk not in schedule.loads[replica].chunks:
                self._calls.pop((replica, chunk))[0].cancel()
            elif call.done() and not replica.is_gone:
                del self._calls[replica, chunk]
                seconds, parts = unpack(call.result())
                errors = self._save(replica, chunk.start, [Part(*each) for each in parts], inputs)
                schedule.finish(replica, chunk, errors, seconds, len(inputs) + len(call.result()))
        self._add_errors(schedule.bad_rows())

    def _save(
        self, replica: Replica, start: int, parts: list[Part], inputs: bytes
    ) -> dict[int, str]:
        errors, row = {}, 0
        rows = unpack(inputs) if parts[1:] else None
        for part in parts:
            if part.error:
                errors[start + row] = part.error
            else:
                self._check(_without_notices(part))
                self._check = bool
                own = pack(take(rows, slice(row, row + part.num_rows))) if rows else inputs
                device = f"{replica.name or 'this machine'} ({replica.model.device})"
                self.store.add(start + row, part, own, device)
                self.num_done += part.num_rows
            row += part.num_rows
        return errors

    def _add_errors(self, errors: dict[int, str]) -> None:
        for row, text in sorted(errors.items()):
            self.errors[row] = f"{self.spool.place(row)}: {text}"
            self.num_done += 1
            if len(self.errors) > (self._max_errors or 0):
                self.store.drop_after(row)
                raise too_many_errors(self.errors[row], self._max_errors)

    def notices(self) -> Iterator[str]:
        """Report how many inputs and outputs were cut."""
        counts, firsts = Counter[str](), dict[str, int]()
        for start, part in takewhile(lambda each: NOTICE in each[1].outputs, self.store.parts()):
            for row, text in enumerate(part.outputs[NOTICE], start):
                counts[text] += 1
                firsts.setdefault(text, row)
        for text in filter(None, counts):
            others = f" and {counts[text] - 1:,} more" * (counts[text] > 1)
            yield f"{self.spool.place(firsts[text])}{others}: {text.strip()}"

    def parts(self) -> Iterator[tuple[int, Part]]:
        """Yield the outputs and errors in order, and check that each row occurs once."""
        bad = ((row, Part(1, {}, text)) for row, text in sorted(self.errors.items()))
        end = 0
        for start, part in heapq.merge(self.store.parts(), bad, key=itemgetter(0)):
            if start != end:
                break
            yield start, _without_notices(part)
            end += part.num_rows
        if end != len(self.spool):
            raise JobError(f"Row {end + 1:,} has no single result. Start again without --resume.")
