"""Tables as people, spreadsheets and databases save them."""

from __future__ import annotations

import csv
import io

import numpy as np
import pytest

from coterie.data.tables.arrow_csv import parse_large_csv
from coterie.data.tables.csv_table import parse_csv
from coterie.errors import JobError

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
        ("size,age\n1.5,\n", "has an empty cell in line 2, column age"),
        ("size,age\n1.5,NaN\n", "has 'NaN' in line 2, column age"),
        ("size,age\n1.5,1e999\n", "has '1e999' in line 2, column age"),
        ("size,age\n1.5,1 2345\n", "has '1 2345' in line 2, column age"),
        ("size;age\n1,234;31\n", "1,234 in line 2, column size is ambiguous"),
        ("size;age\n980;31\n1.250;40\n", "1.250 in line 3, column size .* 1.25 or 1250"),
        ("size;age\n1,5;3.25\n", r"points \(3.25 in line 2, column age\) and decimal commas"),
        ("size,years\n1,2\n", "no column age among size, years"),
        ("size,age,age\n1,2,3\n", "age occurs 2 times"),
        ("1,2\n3,4\n", "no header"),
        ("size,age\n1,2,3\n", "Line 2 has 3 cells, but the table has 2 columns"),
        ('size,age,name\n1,2,ann\n3,4,"bob\n5,6,cy\n', "quote in line 3 is not closed"),
        ('size,age,name\n1,2,"ann\n3,4,"bob"\n5,6,cy\n', "quote in line 2 is not closed"),
        ('size,age,name\n1,2,"ann', "quote in line 2 is not closed"),
        ("", "is empty"),
        ("size,age\n", "no rows below its header"),
    ],
)
def test_what_is_uncertain_is_refused(text, found):
    with pytest.raises(JobError, match=found):
        parse_csv(text, WANTED).select(WANTED).numbers()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a;b\n1.250;0,5\n", [[1250, 0.5]]),
        ("a;b\n1.250;0.125\n", [[1.25, 0.125]]),
        ("a;b\n1.250;1.000.000\n", [[1250, 1e6]]),
        ("a;b\n1,250;0,125\n", [[1.25, 0.125]]),
        ("a,b\n1.250,980\n", [[1.25, 980]]),
        ("1,5;2,5\n3,5;4,5\n", [[1.5, 2.5], [3.5, 4.5]]),
        ('a, b\n"1,234.5", "2,000.5" \n', [[1234.5, 2000.5]]),
        (",a,b\n0,1.5,2\n1,3,4\n", [[1.5, 2], [3, 4]]),  # pandas writes its index first
        (",a,b,\n,1,2,\n", [[1, 2]]),
    ],
)
def test_numbers_are_read_where_the_table_shows_their_meaning(text, expected):
    assert parse_csv(text).numbers().tolist() == expected


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("1,,3\n4,5,6\n7,8,9\n", "empty cell in line 1, column 2"),
        ("1,2,\n4,5,6\n7,8,9\n", "empty cell in line 1, column 3"),
        ("1\n4,5,6\n7,8,9\n", "empty cell in line 1, column 2"),
        ("nan,nan\n4,5\n7,8\n", "'nan' in line 1, column 1"),
        ("1,2,3\n4,5\n6,7,8,9\n1,2,3\n", "Line 3 has 4 cells"),
    ],
)
def test_incomplete_rows_without_a_header_are_neither_dropped_nor_merged(text, error):
    with pytest.raises(JobError, match=error):
        parse_csv(text).numbers()


@pytest.mark.parametrize(
    ("text", "wanted", "note"),
    [
        ("a,b\n1,2\n,\n3,4\n", ["a"], "no values: line 3."),
        ("a\n1\n\n3\n\n", ["a"], "no values: line 3."),
        ('a\n"x\ny\n5"\n', ["a"], "Quotes join lines 2 to 4 into one row."),
        ('a,b\n"f(x,y)\nreturn",code\n"One\ntwo",prose\n', ["a"], "Quotes join lines 2 to 3 into"),
        ("id,a,b\n1,2,3\n2,3\n3,4\n", ["a"], "number of cells is not 3: lines 3, 4."),
        ("5,6\na,b\n1,2\n", ["a"], "above the header: line 1."),
        ("good\nText\nbad\n", ["text"], "above the header: line 1."),
        ("a,b\nx,y\na,b\n", ["a"], "repeated, and is read as a sample: line 3."),
        (",\n1,2\n", [], "no values: line 1."),
        ("0,1,2\n3,4,5\n", [], "Line 1 is read as a header"),
        ("May\n1,2\n3,4\n", [], "as a title: line 1."),
    ],
)
def test_rows_that_may_be_lost_are_reported(text, wanted, note):
    [found] = parse_csv(text, wanted).notes
    assert note in found


def test_a_point_that_may_separate_thousands_is_refused_between_tabs():
    with pytest.raises(JobError, match=r"1\.250 in line 2, column a is ambiguous"):
        parse_csv("a\tb\n1.250\t1\n980\t2\n").numbers()
    assert parse_csv("a\tb\n1.250\t1\n0.980\t2\n").numbers()[0, 0] == 1.25
    assert parse_csv("a\tb\n1.250\t1\n2.500\t2\n").numbers()[0, 0] == 1.25


@pytest.mark.parametrize("row", ["2,3", "2,Smith, Ann,"])
def test_a_row_whose_values_may_be_shifted_is_refused(row):
    with pytest.raises(JobError, match=r"Line 3 has \d cells, but the table has 3 columns"):
        parse_csv(f"id,a,b\n1,2,3\n{row}\n4,5,\n", ["a"])


def test_a_footnote_is_not_taken_for_shifted_values():
    assert len(parse_csv("id,a,b\n1,2,3\nMeasured in May\n", ["a"]).rows) == 2


def test_quotes_inside_an_unquoted_text_are_kept():
    table = parse_csv('text\tstars\n"Great" film\t5\na 5" disk\t3\n', ["text"])
    assert table.rows == (('"Great" film', "5"), ('a 5" disk', "3"))


def test_a_single_column_keeps_texts_that_look_like_separators():
    assert parse_csv("text\n;\n\t|\nx\n", ["text"]).rows == ((";",), ("\t|",), ("x",))


def test_columns_whose_names_differ_in_case_stay_apart():
    assert parse_csv("t,T\n1,2\n", ["T", "t"]).select(["T", "t"]).rows == (("2", "1"),)
    with pytest.raises(JobError, match="no column T"):
        parse_csv("t,x\n1,2\n", ["T", "t"]).select(["T", "t"])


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
    assert "is skipped as a total" in parse_csv(text, WANTED).notes[0]


def test_a_sample_that_is_called_total_stays():
    table = parse_csv("firm,debt,size,age\nShell,0,1.5,31\nEni,0,2,40\nTotal,0,3,12\n", WANTED)
    assert len(table.rows) == 3
    assert "Line 4 ('Total') is read as a sample" in table.notes[0]
    assert len(parse_csv("text,stars\ngood,4\nbad,2\nAverage,3\n", ["text"]).rows) == 3


@pytest.mark.parametrize(
    "text",
    [
        'id,text\n1,"Dear Ann,\nthanks, and goodbye"\n2,fine\n',
        'text,stars\n"Well, yes\nno",5\nfine,3\n',
        'text,label\n"One\ntwo",bad\n',
        'text,label\n"Well, yes\nno",bad\n',
        'text,label\n"It was 1,000 or 2,000\nor 3,000",bad\n',
        'text,label\n"Roses are red,\nviolets are blue,\nand so are you",poem\n',
    ],
)
def test_ordinary_texts_of_several_lines_cause_no_warning(text):
    table = parse_csv(text, ["text"])
    assert table.notes == ()
    assert table.rows == tuple(map(tuple, csv.reader(io.StringIO(text))))[1:]


@pytest.mark.parametrize(
    "text",
    [
        'text,label\n"Great,good\na screen of 5",bad\n',
        'id,text\n1,"Great\n,a screen of 5"\n',
        'text,label\nx,"y\n""x,y"\nx,y\n',
        'id,text\nr1,"\nr2,"\nr3,"\nr4,"\nr5,"\nr6,"\n',
        'zip,text\n10115,"Great\nSW1A,fine\n75001,a screen of 5"\n',
        'id\ttext\tnote\n1\t"Great\t\n2\t5"\t\n',
        'id, text\n1, "Great\n2, a screen of 5"\n',
    ],
)
def test_stray_quotes_that_join_rows_are_refused(text):
    with pytest.raises(JobError, match="Quotes join lines 2 to"):
        parse_csv(text, ["text"])


def test_stray_quotes_are_refused_in_a_large_file():
    rows = [f"{n},a text of ordinary length\n" for n in range(20_000)]
    rows[9000], rows[9010] = '1,"Great\n', '2,a screen of 5"\n'
    with pytest.raises(JobError, match="Quotes join lines 9002 to 9012"):
        parse_large_csv(f"id,text\n{''.join(rows)}".encode(), ["text"])


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"fmt": "%9.3f", "newline": "\r\n"},
        {"header": "size age"},
        {"header": "Measured in May\nsize age"},
        {"header": "size age", "comments": ""},
        {"header": "size,age", "delimiter": ","},
    ],
)
def test_files_of_numpy_savetxt_are_read(options):
    values = [[1.25, 31], [-1234.5, 40]]
    np.savetxt(file := io.StringIO(newline=""), values, **options)
    assert parse_csv(file.getvalue()).numbers().tolist() == values
    if "header" in options:
        table = parse_csv(file.getvalue(), ["age", "size"]).select(["age", "size"])
        assert table.numbers().tolist() == [row[::-1] for row in values]


def test_spaces_do_not_split_grouped_digits_or_texts():
    assert parse_csv("1 234\n12 345 678\n").numbers().tolist() == [[1234], [12345678]]
    assert parse_csv("text\n1 2\n3 4\n", ["text"], ["text"]).rows == (("1 2",), ("3 4",))


def test_a_row_that_is_commented_out_is_not_read_as_a_sample():
    with pytest.raises(JobError, match="Line 1 has 3 cells"):
        parse_csv("# 5 6\n1 2\n3 4\n")


def test_a_comment_with_the_wanted_names_is_a_header_whatever_else_it_says():
    table = parse_csv("# age size in 2024\n31 1.5\n40 2.5\n", WANTED).select(WANTED)
    assert table.numbers().tolist() == [[1.5, 31], [2.5, 40]]
    assert "shifted values" in table.notes[0]
