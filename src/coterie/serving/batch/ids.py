"""Copies the IDs of a job's rows into its results, with the type that they have in the input."""

from __future__ import annotations

import io
import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from coterie.data.files.data_file import PARQUET, DataFile, reading, stored_files
from coterie.data.samples.json_samples import as_id
from coterie.data.tables.csv_table import find_columns
from coterie.data.tables.records import as_python, read_parquet
from coterie.errors import JobError


@dataclass(frozen=True)
class IdColumn:
    """The column that `--id` names. It has an `arrow_type` if it goes from Parquet to Parquet."""

    name: str = ""
    arrow_type: Any = None

    @classmethod
    def find(cls, name: str, files: Sequence[DataFile], suffix: str) -> IdColumn:
        """Describe the column for results in the format `suffix`."""
        if not name or suffix != PARQUET or any(file.suffix != PARQUET for file in files):
            return cls(name)
        import pyarrow

        # The reader reports a damaged file or a missing column. A partition's name is a text.
        with suppress(JobError, OSError, pyarrow.ArrowException):
            schemas = [pyarrow.schema({name: _stored_type(f, name)}) for f in stored_files(files)]
            return cls(name, pyarrow.unify_schemas(schemas, promote_options="permissive").types[0])
        return cls(name)

    def read_parquet(self, file: DataFile) -> list[Any]:
        """Return the IDs in a Parquet file as values that a spool can hold."""
        import pyarrow

        with reading(file):
            column = read_parquet(file, [self.name]).column(0)
        if self.arrow_type is not None:
            column = column.cast(self.arrow_type)
        if not self._is_serialized:
            return [*map(plain_id, as_python(column))]
        rows = pyarrow.record_batch([column.combine_chunks()], [self.name])
        return [rows.slice(n, 1).serialize().to_pybytes() for n in range(len(rows))]

    def result_type(self, ids: Iterable[Any]) -> Any:
        """Return the type of the column in Parquet results. JSON states it only in its values."""
        import pyarrow

        if self.arrow_type is not None:
            return self.arrow_type
        names = {bool: "bool", int: "int64", float: "double", str: "string"}
        found = {
            "string" if type(each) is int and not -(2**63) <= each < 2**63 else names[type(each)]
            for each in ids
            if each is not None
        }
        return pyarrow.type_for_alias(found.pop() if len(found) == 1 else "string")

    def as_arrow(self, ids: Sequence[Any], result_type: Any) -> Any:
        """Convert the values of a spool to an Arrow array."""
        import pyarrow

        if self._is_serialized:
            schema = pyarrow.schema({self.name: result_type})
            null = pyarrow.nulls(1, result_type)
            return pyarrow.concat_arrays(
                [pyarrow.ipc.read_record_batch(v, schema).column(0) if v else null for v in ids]
            )
        if result_type == "string":
            ids = [None if each is None else _as_text(each) for each in ids]
        return pyarrow.array([*ids], result_type)

    @property
    def _is_serialized(self) -> bool:
        """Whether the type has values that Python would not keep exactly, such as nanoseconds."""
        if (kind := self.arrow_type) is None:
            return False
        from pyarrow import types

        return not (types.is_integer(kind) or kind in ("string", "large_string", "double"))


def plain_id(value: Any) -> Any:
    """Return an ID as a JSON value. Dates and other types that JSON lacks become texts.

    >>> [plain_id(each) for each in (7, "007", None, b"a")]
    [7, '007', None, "b'a'"]
    """
    value = as_id(value)
    return value if value is None or isinstance(value, bool | int | float | str) else str(value)


def _as_text(value: Any) -> str:
    text = value if isinstance(value, str) else json.dumps(value)
    return text.encode(errors="backslashreplace").decode()


def _stored_type(file: DataFile, name: str) -> Any:
    from pyarrow import parquet, types

    source = io.BytesIO(file.read_bytes()) if file.is_compressed else file.path
    with parquet.ParquetFile(source, coerce_int96_timestamp_unit="us") as reader:
        schema = reader.schema_arrow
    [place] = find_columns(schema.names, [name])
    found = schema.types[place]
    return found.value_type if types.is_dictionary(found) else found
