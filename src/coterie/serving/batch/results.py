"""Arranges the outputs of a batch job as predictions, and writes them in the user's format."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice
from pathlib import Path
from typing import Any

import numpy as np

from coterie.data.files.pieces import MAX_ROWS
from coterie.errors import JobError
from coterie.serving.batch.ids import IdColumn
from coterie.serving.batch.messages import FINISH_REASON, REQUEST, ModelInfo, Part, take
from coterie.serving.batch.spool import FILE, ID, Spool
from coterie.serving.models.model import cut_off_warning
from coterie.serving.outputs.class_predictions import (
    PREDICTION,
    PROBABILITIES,
    PROBABILITY,
    Prediction,
    as_rows,
    class_columns,
)
from coterie.serving.outputs.text_formats import as_csv, csv_cells, replacing, write_predictions

ERROR = "error"
ROW_GROUP_BYTES = 8 << 20
MAX_GROUPED_PARTS = 2000
# A list may be empty in every row, so these examples give its type in Parquet.
TASK_EXAMPLES = {
    "labels": [{"label": "", "score": 0.0}],
    "entities": [{"entity_group": "", "score": 0.0, "word": "", "start": 0, "end": 0}],
    "objects": [{"score": 0.0, "label": "", "box": {"xmin": 0, "ymin": 0, "xmax": 0, "ymax": 0}}],
}


@dataclass
class Results:
    """The predictions of a job. Each iteration reads them from the store again."""

    spool: Spool
    model: ModelInfo
    suffix: str
    ids: IdColumn = field(default_factory=IdColumn)
    outputs: Sequence[str] = ()
    has_probabilities: bool = False
    has_errors: bool = False
    num_errors: int = 0
    parts: Callable[[], Iterator[tuple[int, Part]]] = lambda: iter(())

    @property
    def id_column(self) -> str:
        return self.ids.name

    def check(self, part: Part) -> None:
        """Raise JobError if these first outputs show that the result cannot be written."""
        columns = self._values(_first_row(part))
        own = {*columns, *dict(csv_cells(next(as_rows(columns))))}
        own |= {"file"} if FILE in self.spool.labels(0, 1) else set()
        if self.has_errors and ERROR in own:
            raise JobError(
                f"The model has its own output {ERROR}. Rename it, or remove --max-errors."
            )
        if self.id_column in own or (self.has_errors and self.id_column == ERROR):
            raise JobError(
                f"The predictions have their own column {self.id_column}. Rename the ID column."
            )
        if self.suffix == ".npy":
            self._array(part)

    def _values(self, part: Part) -> dict[str, Any]:
        model = self.model
        columns = class_columns(
            part.outputs, model.class_names, model.logits, self.has_probabilities
        )
        for name in columns.keys() & model.task_fields if self.suffix == ".csv" else ():
            if isinstance(columns[name][0], list):
                columns[name] = [json.dumps(each, ensure_ascii=False) for each in columns[name]]
        if self.outputs and not part.error:
            if unknown := [name for name in self.outputs if name not in columns]:
                raise JobError(
                    f"There is no output {unknown[0]}. Choose from {', '.join(columns)}."
                )
            names = [
                *self.outputs,
                *(n for n in columns.keys() - part.outputs if PROBABILITIES in n),
            ]
            return {name: columns[name] for name in names}
        return columns

    def _columns(self, start: int, part: Part) -> dict[str, Any]:
        labels = self.spool.labels(start, start + part.num_rows)
        if REQUEST in self.spool.input_names:
            return _openai_columns(start, part, labels[ID])
        named = (self.id_column, ID), ("file", FILE)
        columns = {name: labels[key] for name, key in named if name and key in labels}
        errors = {ERROR: [part.error or None] * part.num_rows} if self.has_errors else {}
        return columns | self._values(part) | errors

    def __iter__(self) -> Iterator[Prediction]:
        blank = {} if self.suffix == ".csv" else dict.fromkeys(next(self._examples()))
        for start, part in self.parts():
            rows = as_rows(self._columns(start, part))
            yield from (blank | row for row in rows) if part.error else rows

    def _examples(self) -> Iterator[Prediction]:
        """Yield a prediction for each shape that the outputs have."""
        seen = set()
        for start, part in self.parts():
            shapes = tuple(each.shape[1:] for each in part.outputs.values())
            if shapes not in seen and not part.error:
                seen.add(shapes)
                yield from as_rows(self._columns(start, _first_row(part)))

    def csv_lines(self) -> Iterator[str]:
        # The number of logits may vary, and their columns stay together.
        last = {ERROR} - {*self.outputs, self.id_column} if self.model.task_fields else ()
        first = ({n: row[n] for n in row if n not in last} for row in self._examples())
        return as_csv(self, chain(first, islice(self._examples(), 1)))

    def warnings(self) -> Iterator[str]:
        """Report responses that were cut off, and rows whose logits choose no class."""
        model, total = self.model, len(self.spool)
        num_cut = num_undecided = first = 0
        for start, part in self.parts() if model.logits or model.max_response_tokens else ():
            num_cut += [*part.outputs.get(FINISH_REASON, ())].count("length")
            tops = [part.outputs[name].max(axis=1) for name in model.logits & {*part.outputs}]
            if tops and len(rows := np.flatnonzero(~np.isfinite(np.stack(tops)).all(axis=0))):
                first = first if num_undecided else start + int(rows[0])
                num_undecided += len(rows)
        if num_cut:
            yield cut_off_warning(num_cut, total, model.max_response_tokens, "--max-new-tokens")
        if num_undecided:
            yield (
                f"{num_undecided} of {total} samples have no prediction, because the model's "
                f"outputs are not finite. The first is {self.spool.place(first)}."
            )

    def write(self, path: Path) -> None:
        """Write all predictions to `path`. An existing file is replaced only at the end."""
        if self.suffix not in (".parquet", ".npy"):
            write_predictions(self, path, self.csv_lines)
            return
        with replacing(path) as file:
            (self._write_array if self.suffix == ".npy" else self._write_parquet)(file)

    def _array(self, part: Part) -> Any:
        columns = self._values(part) if self.outputs else part.outputs
        array = np.asarray(next(iter(columns.values())))
        if len(columns) > 1 or array.dtype.kind not in ("f" if self.has_errors else "biuf"):
            raise JobError(
                "A .npy file holds one output of numbers, and marks bad rows only among floats. "
                f"Choose one of {', '.join(columns)} with --outputs, or write a .parquet file."
            )
        return array

    def _write_array(self, file: Any) -> None:
        first = next(self._array(part) for _, part in self.parts() if not part.error)
        header = {"descr": first.dtype.str, "shape": (len(self.spool), *first.shape[1:])}
        np.lib.format.write_array_header_1_0(file, header | {"fortran_order": False})
        for _, part in self.parts():
            array = np.full_like(first[:1], np.nan) if part.error else self._array(part)
            if array.shape[1:] != first.shape[1:]:
                raise JobError("The outputs of the rows differ in shape. Write a .parquet file.")
            file.write(array.astype(first.dtype).tobytes())

    def _all_ids(self) -> Iterator[Any]:
        for start in range(0, len(self.spool), MAX_ROWS) if self.id_column else ():
            yield from self.spool.labels(start, min(start + MAX_ROWS, len(self.spool)))[ID]

    def _arrow_type(self, column: Any, part: Part) -> Any:
        """Return the type of a column, even if its first values are null or empty lists."""
        import pyarrow

        model = self.model
        if column.name == self.id_column:
            return column.type
        if column.name in model.task_fields and column.name in TASK_EXAMPLES:
            return pyarrow.array([TASK_EXAMPLES[column.name]]).type
        if column.type != pyarrow.null():
            return column.type
        if column.name.endswith(PROBABILITY):
            return pyarrow.float64()
        for name in model.logits & part.outputs.keys():
            are_named = len(model.class_names) == part.outputs[name].shape[1]
            if column.name in (PREDICTION, f"{name}_{PREDICTION}") and not are_named:
                return pyarrow.int64()
        return pyarrow.string()

    def _write_parquet(self, file: Any) -> None:
        import pyarrow
        from pyarrow import parquet

        id_type = self.ids.result_type(self._all_ids())

        def table(start: int, part: Part) -> Any:
            columns = self._columns(start, part)
            return pyarrow.table(
                {
                    name: self.ids.as_arrow(each, id_type)
                    if name == self.id_column
                    else _as_arrow(each)
                    for name, each in columns.items()
                }
            )

        start, part = next(each for each in self.parts() if not each[1].error)
        schema = pyarrow.schema(
            (each.name, self._arrow_type(each, part)) for each in table(start, part).schema
        )
        with parquet.ParquetWriter(file, schema, use_dictionary=False) as writer:
            group, num_bytes = [], 0
            for start, part in self.parts():
                own = table(start, part)
                nulls = pyarrow.nulls(part.num_rows)
                columns = [
                    own[name] if name in own.schema.names else nulls for name in schema.names
                ]
                group.append(pyarrow.table(columns, schema.names).cast(schema))
                num_bytes += own.nbytes
                is_full = num_bytes > ROW_GROUP_BYTES or len(group) == MAX_GROUPED_PARTS
                if is_full or start + part.num_rows == len(self.spool):
                    writer.write_table(pyarrow.concat_tables(group))
                    group, num_bytes = [], 0


def _first_row(part: Part) -> Part:
    return Part(1, take(part.outputs, slice(1)))


def _as_arrow(values: Any) -> Any:
    import pyarrow

    if isinstance(values, list) or values.dtype == object:  # File names may not be valid UTF-8.
        return pyarrow.array(
            [
                v.encode(errors="backslashreplace").decode() if isinstance(v, str) else v
                for v in values
            ]
        )
    if values.ndim == 1:
        return pyarrow.array(values)
    size, length, *rest = values.shape
    items = _as_arrow(values.reshape(size * length, *rest))
    return pyarrow.ListArray.from_arrays(np.arange(size + 1, dtype=np.int32) * length, items)


def _openai_columns(start: int, part: Part, ids: Any) -> dict[str, Any]:
    names = [f"batch_req_{row}" for row in range(start, start + part.num_rows)]
    responses: list[Any] = [
        {"status_code": 200, "request_id": name, "body": json.loads(body)}
        for name, body in zip(names, part.outputs.get("output", ()), strict=False)
    ]
    error = {"code": "invalid_request", "message": part.error} if part.error else None
    return {
        "id": names,
        "custom_id": ids,
        "response": responses or [None],
        ERROR: [error] * len(ids),
    }
