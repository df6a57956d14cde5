"""Arrow must give exactly what the plain reader gives, or leave the file to it."""

import random

import numpy as np
import pyarrow
import pytest

from coterie.config.text_encoding import parse_text
from coterie.data.tables import arrow_csv, csv_table
from coterie.data.tables.column import ArrowColumn, Column, as_arrow
from coterie.data.tables.records import parquet_cells

USUAL = [
    "1",
    "-2.5",
    "007",
    "red",
    "é表",
    "",
    " ",
    "NA",
    "a b",
    '5" disk',
    "\\",
    "x\u2028y",
    "\x0c",
]
QUOTED = ['""', '"a,b;c"', '"a ""b"""', '"a\nb"', '"a\r\n\r\nb"', '"1,2,3\n4,5,6"', '"\n"']
IRREGULAR = [
    '"a"b',
    '"a" ',
    ' "a"',
    '"',
    "Total",
    " mean ",
    "\r",
    "\0",
    "\ufeff",
    "\x1a",
    ",",
    "\n",
]
TOPS = ["", "", "", "\ufeff", "Report\n\n", "Year,2024\n", "# ", "sep=;\n", '"A\ntitle"\n']


def random_file(rng):
    separator, end = rng.choice([*",,;\t|", ", ", " "]), rng.choice(["\n", "\r\n"])
    header = rng.sample(["text", "a", " B", '"c"', ""], rng.randrange(4))
    header.insert(rng.randint(0, len(header)), "y")
    cells, noise = USUAL + QUOTED * rng.randrange(2), rng.choice([0, 0, 0.01, 0.05])
    cells = ["1", "1", "2", "", "Total", "mean"] if rng.random() < 0.2 else cells
    rows = [header]
    for _ in range(rng.randrange(40)):
        row = [rng.choice(IRREGULAR if rng.random() < noise else cells) for _ in header]
        rows.append(rng.choice([[], header, [""] * len(row)]) if rng.random() < 0.05 else row)
    text = rng.choice(TOPS) + end.join(map(separator.join, rows)) + end * rng.randrange(3)
    return text.encode(rng.choice(["utf-8"] * 20 + ["utf-16", "cp1252"]), "replace")


def described(table):
    return table.names, [*table.rows], [*table.line_numbers], table.notes, table.separator


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_arrow_gives_the_same_rows_lines_and_warnings(seed, monkeypatch):
    rng, num_read = random.Random(seed), 0
    monkeypatch.setattr(arrow_csv, "MIN_BYTES", 0)
    monkeypatch.setattr(arrow_csv, "HEAD_BYTES", 8)
    for _ in range(300):
        monkeypatch.setattr(csv_table, "NUM_PREVIEW_RECORDS", rng.choice([5, 200]))
        monkeypatch.setattr(arrow_csv, "BLOCK_BYTES", rng.choice([64, 101, 1 << 16]))
        content, classes = random_file(rng), rng.choice([(), ("mean",)])
        if fast := arrow_csv.parse_large_csv(content, ["y"], classes):
            plain = csv_table.parse_csv(parse_text(content, "", str), ["y"], classes=classes)
            assert described(fast) == described(plain), content
            num_read += 1
    assert num_read > 60


@pytest.mark.parametrize("repeats", [1, 3])
def test_arrow_reads_the_same_numbers_bit_for_bit(repeats):
    rng = random.Random(repeats)
    pieces = [*"0011259..,,-+eE '\t−٣x€", "000", "123", "TRUE", "inf", "nan", "9" * 20]
    cells = ["".join(rng.choices(pieces, k=rng.randrange(6))) for _ in range(5000)]
    cells += [repr(rng.gauss(0, 1) * 10 ** rng.randint(-120, 120)) for _ in range(500)]
    cells += [f"{rng.gauss(0, 500):.{rng.choice([3, 25])}f}" for _ in range(1000)]
    grouped = [f"{rng.gauss(0, 10 ** rng.randrange(9)):,.{n % 5}f}" for n in range(500)]
    cells += [*grouped, *(cell.translate(str.maketrans(".,", ",.")) for cell in grouped)]
    plain = Column(cells * repeats)
    fast = ArrowColumn(as_arrow(plain))
    assert np.array(fast.readings).tobytes() == np.array(plain.readings).tobytes()
    assert fast.is_number.tolist() == [*map(csv_table.is_number, plain)]
    assert fast.distinct[0] == plain.distinct[0]
    assert fast.replaced(str.upper).tolist() == plain.replaced(str.upper).tolist()


@pytest.mark.parametrize("kind", ["float", "double"])
def test_parquet_numbers_are_written_as_python_writes_them(kind):
    rng = random.Random(0)
    values = [None, 0.0, -0.0, 1e-4, 1e9, 3.0, float("nan"), float("inf")]
    values += [rng.gauss(0, 1) * 10 ** rng.randint(-8, 18) for _ in range(3000)]
    array = pyarrow.chunked_array([values[:50], [], [0.5], values[50:]], kind)
    expected = ["" if value is None else str(value) for value in array.to_pylist()]
    assert parquet_cells(pyarrow.table({"x": array}), ["x"]).column("x") == expected
