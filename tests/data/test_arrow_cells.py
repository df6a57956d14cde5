"""Arrow reads dates and amounts as Python does, and leaves every other column to it."""

import numpy as np
import pytest

from coterie.data.features.dates import parse_date
from coterie.data.tables.arrow_cells import bare_amounts, iso_seconds
from coterie.data.tables.cell_amounts import split_unit
from coterie.data.tables.column import ArrowColumn, Column, as_arrow

pytest.importorskip("pyarrow")


def arrow(*cells):
    return ArrowColumn(as_arrow(Column(cells)))


def test_dates():
    times = np.random.default_rng(0).integers(-(10**10), 10**10, 300).astype("M8[s]").astype(str)
    cells = [t[:end].replace("T", gap) for t in times for end in (10, 16, 19) for gap in "T "]
    expected = np.array([*map(parse_date, cells), None], float)
    np.testing.assert_array_equal(iso_seconds(arrow(*cells, "")), expected)


@pytest.mark.parametrize("cell", ["2023-02-29", "2024-13-01", "2024-01-01 10:00+01:00", "n/a"])
def test_other_dates(cell):
    assert iso_seconds(arrow("2024-01-01", cell)) is None


@pytest.mark.parametrize("unit", "$€£%")
def test_amounts(unit):
    cells = [each.replace("$", unit) for each in ("$5", "-$ 1,200.50", "3,5 $", "-1.000$", "")]
    assert bare_amounts(arrow(*cells), unit).tolist() == [split_unit(cell)[0] for cell in cells]


@pytest.mark.parametrize("cell", ["($5)", "US$5", "5 €", "$1 000", "$ -", "$5$", "5"])
def test_other_amounts(cell):
    assert bare_amounts(arrow("$1", cell), "$") is None
