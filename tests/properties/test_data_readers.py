"""What a CSV or JSON writer produces is read back with the same rows and values, or refused."""

from __future__ import annotations

import csv
import io
import json
import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.data.samples.arrays import TensorSpec
from coterie.data.samples.sample_files import FileReader
from coterie.data.tables.csv_table import parse_csv
from coterie.errors import JobError

NAMES = ["a", "b", "c"]
TEXT_READER = FileReader([TensorSpec("input", "BYTES", (-1,), "text")])

dialects = st.fixed_dictionaries(
    {
        "delimiter": st.sampled_from(",;\t|"),
        "quoting": st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL, csv.QUOTE_NONNUMERIC]),
        "lineterminator": st.sampled_from(["\n", "\r\n"]),
    }
)
encodings = st.sampled_from(["utf-8", "utf-8-sig", "utf-16"])
texts = st.text(st.sampled_from([*"ab1.,;\t|\"' \n\\=é語\u2028\x85", "\x0c"]), max_size=8)
finite = st.one_of(
    st.floats(allow_nan=False, allow_infinity=False),
    st.integers(-9999, 9999),
    st.integers(-999_999, 999_999).map(lambda n: n / 1000),
)
with_gaps = st.one_of(finite, st.sampled_from([None, math.nan, math.inf]))


def tables(cells):
    return st.integers(1, len(NAMES)).flatmap(
        lambda width: st.lists(
            st.lists(cells, min_size=width, max_size=width), min_size=1, max_size=6
        )
    )


def as_csv(rows, dialect):
    file = io.StringIO(newline="")
    csv.writer(file, **dialect).writerows(rows)
    return file.getvalue()


def as_json(records, suffix, escape):
    parts = records if suffix == ".jsonl" else [records]
    return "".join(f"{json.dumps(part, ensure_ascii=escape)}\n" for part in parts)


def number_reader(width, is_named):
    return FileReader([TensorSpec("input", "FP64", (-1, width))], NAMES[:width] if is_named else ())


@pytest.fixture(scope="module")
def read(tmp_path_factory):
    folder = tmp_path_factory.mktemp("files")

    def read(reader, suffix, text, encoding="utf-8"):
        path = folder / f"data{suffix}"
        path.write_bytes(text.encode(encoding))
        return reader.read(path)["input"].tolist()

    return read


@given(tables(finite), dialects, encodings, st.booleans())
def test_csv_numbers_are_read_exactly_unless_ambiguous(read, rows, dialect, encoding, has_header):
    width = len(rows[0])
    if not has_header and rows[0] == [0, 1, 2]:
        return  # read as the header of pandas, with a warning
    text = as_csv([NAMES[:width]] * has_header + rows, dialect)
    try:
        found = read(number_reader(width, has_header), ".csv", text, encoding)
    except JobError as error:
        found = "ambiguous" if "ambiguous" in str(error) and dialect["delimiter"] == ";" else error
    assert found in (rows, "ambiguous")


@given(tables(finite))
def test_csv_numbers_with_decimal_commas_are_never_misread(rows):
    names = NAMES[: len(rows[0])]
    cells = [[str(value).replace(".", ",") for value in row] for row in rows]
    text = as_csv([names, *cells], {"delimiter": ";"})
    try:
        found = parse_csv(text, names).select(names).numbers().tolist()
    except JobError as error:
        found = "ambiguous" if "ambiguous" in str(error) else error
    assert found in (rows, "ambiguous")


@given(tables(with_gaps), dialects, st.booleans())
def test_csv_rows_with_gaps_are_refused_or_reported(rows, dialect, has_header):
    text = as_csv([NAMES[: len(rows[0])]] * has_header + rows, dialect)
    try:
        table = parse_csv(text)
        found = table.numbers()
    except JobError:
        return
    assert np.isfinite(found).all()
    # A column without a name or any value is a margin. The model then refuses the shape.
    is_narrower = found.shape[0] == len(rows) and found.shape[1] < len(rows[0])
    assert found.tolist() == rows or table.notes or is_narrower


@given(tables(texts), dialects)
def test_csv_texts_are_read_exactly_and_only_empty_rows_are_skipped(rows, dialect):
    names = NAMES[: len(rows[0])]
    rows = [*rows, ["last"] * len(names)]
    table = parse_csv(as_csv([names, *rows], dialect), names, texts=names)
    kept = [tuple(row) for row in rows if "".join(row).strip() or row == [""]]
    assert table.select(names).rows == tuple(kept)
    assert len(kept) == len(rows) or "no values" in table.notes[0]


@given(st.integers(2, 8), st.sets(st.tuples(st.integers(0, 7), st.integers(0, 1), st.booleans())))
def test_stray_quotes_never_merge_rows_silently(num_rows, quotes):
    rows = [["x", "y"] for _ in range(num_rows)]
    for row, column, is_before in sorted(quotes):
        cell = rows[row % num_rows][column]
        rows[row % num_rows][column] = f'"{cell}' if is_before else f'{cell}"'
    try:
        table = parse_csv("".join(f"{a},{b}\n" for a, b in [NAMES[:2], *rows]), NAMES[:2])
    except JobError:
        return
    assert len(table.rows) == num_rows or table.notes


@given(tables(with_gaps), st.sampled_from([".json", ".jsonl"]), encodings, st.booleans())
def test_json_numbers_are_read_exactly_and_gaps_are_refused(read, rows, suffix, encoding, is_named):
    records = [dict(reversed([*zip(NAMES, row, strict=False)])) for row in rows]
    reader = number_reader(len(rows[0]), is_named)
    text = as_json(records if is_named else rows, suffix, escape=True)
    if all(value is not None and math.isfinite(value) for row in rows for value in row):
        assert read(reader, suffix, text, encoding) == rows
    else:
        with pytest.raises(
            JobError, match=r"has \w+ in (line|record) \d.*where a number is needed"
        ):
            read(reader, suffix, text, encoding)


@given(
    st.lists(texts | st.text(), min_size=1, max_size=6),
    st.sampled_from([".json", ".jsonl"]),
    encodings,
    st.booleans(),
    st.booleans(),
)
def test_json_texts_are_read_exactly(read, values, suffix, encoding, escape, is_named):
    records = [{"id": n, "text": text} for n, text in enumerate(values)] if is_named else values
    assert read(TEXT_READER, suffix, as_json(records, suffix, escape), encoding) == values
