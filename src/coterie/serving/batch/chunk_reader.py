"""Reads, decodes and tokenizes the chunks of a batch job ahead of the model that computes them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np

from coterie.data.samples.arrays import as_objects
from coterie.leases import Span
from coterie.machine.limits.input_workers import num_input_workers
from coterie.serving.batch.messages import ENCODED, pack, take, unpack
from coterie.serving.inputs.preprocessing import Preprocessing
from coterie.serving.inputs.read_ahead import Decode, Decoding, Pending, ReadAhead
from coterie.serving.models.hub_tasks import PipelineTask
from coterie.serving.models.model import Arrays
from coterie.tasks.datasets.data_signature import INPUT

MAX_AHEAD_BYTES = 192 << 20  # of files, if the next chunks are as large as the current one

Measure = Callable[[Arrays], list[int]]
Divide = Callable[[Arrays, Measure | None], Sequence[Sequence[int]]]


@dataclass
class ReadBatch:
    """Some rows of a chunk, their inputs, and the work that has begun on those."""

    rows: Sequence[int]
    inputs: dict[str, Any]
    pending: list[Pending] = field(default_factory=list)
    preprocessing: Preprocessing | None = (
        None  # It returns what workers made of exactly these rows.
    )

    def discard(self) -> None:
        for each in self.pending:
            each.workers.discard(each)


@dataclass
class ReadChunk:
    """The packed inputs of a chunk, and its batches in the order in which they are computed."""

    data: bytes
    batches: list[ReadBatch]


class ChunkReader:
    """Prepares chunks for a model. `divide` returns the rows of each batch of a chunk.

    Only the libraries that decode files or tokenize texts get workers. Other preprocessing is the
    user's own, or it holds the interpreter's lock, which the thread that drives the device needs.
    """

    def __init__(self, model: Any, divide: Divide) -> None:
        self._divide = divide
        self._preprocessing: Preprocessing = getattr(
            model, "preprocessing", Preprocessing(model.inputs, dict)
        )
        self._decode: Decode | None = self._preprocessing.decode
        self._tokenizes = self._preprocessing.tokenizes_in_threads
        if isinstance(task := getattr(model, "hub_task", None), PipelineTask):
            self._decode = task.decoder()
            self._tokenizes = False  # Its pipeline has its own tokenizer.
        num_workers = num_input_workers() if self._decode or self._tokenizes else 0
        self._workers = ReadAhead(num_workers) if num_workers else None
        self._upcoming: dict[Span, Pending] = {}
        self._current: ReadChunk | None = None

    @property
    def has_workers(self) -> bool:
        return self._workers is not None

    def close(self) -> None:
        if self._workers is not None:
            self._workers.close()

    def read(self, spans: Sequence[Span], inputs_of: Callable[[int, int], Arrays]) -> bytes:
        """Return the packed inputs of the first span, and begin to read those that follow it."""

        def begin(span: Span) -> None:
            assert self._workers is not None
            if span not in self._upcoming:
                work = partial(self._read, span[0], inputs_of(*span))
                self._upcoming[span] = self._workers.submit(span[0], work)

        begin(spans[0])
        chunk: ReadChunk = self._upcoming.pop(spans[0]).result()
        self._current = chunk
        for span in spans[1:][: MAX_AHEAD_BYTES // len(chunk.data)]:
            begin(span)
        return chunk.data

    def batches(self, start: int, data: bytes, inputs: Arrays) -> list[ReadBatch]:
        """Return the batches of a chunk. Unless `read` has returned it, its work begins now."""
        chunk = self._current
        self._current = None
        return chunk.batches if chunk and chunk.data is data else self._begin(start, inputs)

    def _read(self, start: int, inputs: Arrays) -> ReadChunk:
        data = pack(inputs)
        return ReadChunk(data, self._begin(start, unpack(data)))

    def _begin(self, start: int, inputs: Arrays) -> list[ReadBatch]:
        preprocessing = self._preprocessing
        if self._tokenizes and preprocessing.encoding and ENCODED not in inputs:
            with suppress(Exception):  # The prediction finds the row that is at fault.
                inputs = {ENCODED: preprocessing.prepare(inputs).numpy()}
        if self._tokenizes and preprocessing.lengths:
            preprocessing = replace(preprocessing, lengths=_remembering(preprocessing.lengths))
        divided = self._divide(inputs, preprocessing.lengths)
        batches = [ReadBatch(rows, take(inputs, rows)) for rows in divided]
        if self._workers is None:
            return batches
        for number, batch in enumerate(batches):
            if self._decode:
                _begin_decoding(self._workers, start, batch, self._decode)
            elif not preprocessing.encoding:
                _begin_tokenizing(self._workers, start + number, batch, preprocessing)
        return batches


def _begin_decoding(workers: ReadAhead, start: int, batch: ReadBatch, decode: Decode) -> None:
    files = batch.inputs.get(INPUT)
    if files is None or files.dtype != object or files.ndim != 1:  # These are pixels already.
        return
    cells = []
    for row, raw in zip(batch.rows, files, strict=True):
        batch.pending.append(pending := workers.submit(start + row, partial(decode, raw)))
        cells.append(Decoding(raw, decode, pending))
    batch.inputs[INPUT] = as_objects(cells)


def _begin_tokenizing(
    workers: ReadAhead, position: int, batch: ReadBatch, preprocessing: Preprocessing
) -> None:
    pending = workers.submit(position, partial(preprocessing.prepare, batch.inputs))
    batch.pending.append(pending)
    batch.preprocessing = replace(preprocessing, prepare=lambda _: pending.result())


def _remembering(measure: Measure) -> Measure:
    """Measure each text once, so that the notices about long ones need no tokenizer."""
    known: dict[tuple[Any, ...], int] = {}

    def lengths(inputs: Arrays) -> list[int]:
        rows = [*map(tuple, np.column_stack([*inputs.values()]))]
        if not all(row in known for row in rows):
            known.update(zip(rows, measure(inputs), strict=True))
        return [known[row] for row in rows]

    return lengths
