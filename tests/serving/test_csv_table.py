"""Tables as people, spreadsheets and databases save them."""

from __future__ import annotations

import pytest

from coterie.errors import JobError
from coterie.serving.csv_table import parse_csv

WANTED = ["size", "age"]


@pytest.mark.parametrize(
    "text",
    [
        "age,size\n31,1.5\n40,1234.5\n",
        "age;size\r\n31;1,5\r\n40;1.234,5\r\n",
        "sep=;\nage;size\n31;1,5\n40;1.234,5\n",
        'Measured in May\n\n name ,AGE, Size ,\nann,31,1.5,\nbob,40,"1,234.5",\n,,,\n',
        "age\tsize\n31\t1.5\n40\t1 234.5\n",
    ],
)
def test_the_same_numbers_in_other_spellings(text):
    numbers = parse_csv(text, WANTED).select(WANTED).numbers()
    assert numbers.tolist() == [[1.5, 31], [1234.5, 40]]


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("size,age\n1.5,\n", "found '' in line 2, column age"),
        ("size;age\n1,234;31\n", "1,234, which may be either in line 2"),
        ("size;age\n1,5;3.25\n", "1.5 as well as 1,5"),
        ("size,years\n1,2\n", "found no age among size, years"),
        ("size,age\n1,2,3\n", "expected 2 cells in line 2, found 3"),
        ("", "an empty file"),
        ("size,age\n", "samples below the header, found none"),
    ],
)
def test_what_is_uncertain_is_refused(text, found):
    with pytest.raises(JobError, match=found):
        parse_csv(text, WANTED).select(WANTED).numbers()


def test_a_first_row_with_numbers_is_data():
    assert parse_csv("1,2\n3,4\n").names == ()
    assert parse_csv("0,1,2\n3,4,5\n").names == ("0", "1", "2")  # as pandas writes its columns


@pytest.mark.parametrize(
    "text",
    [
        "name,size,age\nann,1.5,31\nbob,2,40\nTotal,3.5,71\n",
        "name;size;age\nann;1,5;31\nbob;2;40\n\nSumme:;3,5;\nMittelwert;1,8;36\n",
        "name,size,age\nann,1.5,31\nEast total,1.5,31\nbob,2,40\nSubtotal,2,40\nTOTAL,3.5,71\n",
        "size,age\n1.5,31\n2,40\nTotal,71\n",
    ],
)
def test_totals_are_no_samples(text):
    assert parse_csv(text, WANTED).select(WANTED).numbers().tolist() == [[1.5, 31], [2, 40]]
    assert "is left out" in parse_csv(text, WANTED).notes[0]


def test_a_sample_that_is_called_total_stays():
    table = parse_csv("firm,debt,size,age\nShell,0,1.5,31\nEni,0,2,40\nTotal,0,3,12\n", WANTED)
    assert len(table.rows) == 3
    assert "line 4 is taken as a sample" in table.notes[0]
    assert len(parse_csv("text,stars\ngood,4\nbad,2\nAverage,3\n", ["text"]).rows) == 3
