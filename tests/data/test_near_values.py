"""A column that nearly reads as dates or amounts is read rightly, or refused by name."""

from dataclasses import replace
from datetime import date, timedelta

import pytest
from babel.dates import format_date

from coterie.config.table_spec import TableSpec
from coterie.data.features.dates import parse_date
from coterie.data.features.table_encoding import read_columns, read_values
from coterie.data.features.table_fitting import SchemaOptions, fit_table
from coterie.data.features.table_split import Split
from coterie.data.tables.csv_table import CsvTable, parse_csv
from coterie.errors import JobError

DAYS = [date(2025, 1, 3) + timedelta(5 * n) for n in range(80)]
N = range(100, 180)


def table(cells):
    rows = [(str(cell), str(n * n % 97 // 2), str(n % 2)) for n, cell in enumerate(cells)]
    return CsvTable(("x", "z", "y"), rows, range(2, len(rows) + 2))


def fit(cells, **options):
    return TableSpec(train="a.csv", **fit_table(table(cells), "y", **options).keys).columns[0]


def read(column, cells):
    return read_values(table(cells), [column])[0]["x"].tolist()


@pytest.mark.parametrize("form", ["medium", "long", "full"])
@pytest.mark.parametrize(
    "language", ["de", "fr", "es", "nl", "pt", "it", "pl", "hr", "tr", "uk", "ru", "id", "sv", "el"]
)
def test_months_are_read_in_the_language_of_their_column(language, form):
    cells = [format_date(day, form, language) for day in DAYS]
    column = fit(cells)
    expected = [parse_date(str(day)) for day in DAYS]
    assert read(column, cells) == read(column, DAYS) == expected
    assert read(column, cells[62:63]) == expected[62:63]  # Polish and Croatian share this name.


def test_local_dates_have_marks_and_order_a_split():
    cells = [format_date(day, "long", "de") for day in DAYS]
    assert fit([*cells, "offen", "offen"]).missing == ["offen"]
    fitted = fit_table(table(cells), "y", split=Split("time", "x"))
    assert fitted.labelled.held_out(fitted.split).tolist() == [False] * 64 + [True] * 16


@pytest.mark.parametrize(
    ("positive", "negative"),
    [
        ("{}.50", "({}.50)"),
        ("{}.50", "{}.50-"),
        ("{},50 €", "{},50- €"),
        ("${}.50", "${}.50-"),
        ("{}.50%", "({}.50)%"),
        ("{}.50", "–{}.50"),
    ],
)
def test_negative_amounts_are_read_as_accountants_write_them(positive, negative):
    cells = [(positive if n % 3 else negative).format(n) for n in N]
    assert read(fit(cells), cells) == [(n + 0.5) * (1 if n % 3 else -1) for n in N]


@pytest.mark.parametrize(
    ("forms", "cause"),
    [
        (["{}.5 kg", "{} lb"], "mixes units"),
        (["{}.50", "{}.50 CR"], "mixes units"),
        (["{}.5", "{}", "<{}"], "'<101' in line 3 is not a number"),
        (["{}.5", "{}", "{}.1", "{}.2", "{}.3", "{}.4", "open", "lost"], "'open' in line 4"),
        (["Rs. {}.50"], "amounts"),
        (["{},- €"], "amounts"),
        (["{}:30:00"], "amounts"),
        ([f"Posted on {day:%d.%m.%Y}" for day in DAYS], "dates"),
        ([f"{day.day}. Mrz {day.year}" for day in DAYS], "dates"),
        ([f"{day.day} listopada {day.year}" for day in DAYS], "dates"),
        ([f"{day:%b}-{n % 30:02}" for n, day in enumerate(DAYS)], "dates"),
        ([f"{day} 10:00 Europe/Paris" for day in DAYS], "dates"),
    ],
)
def test_other_amounts_and_dates_are_refused_with_an_option(forms, cause):
    cells = [forms[n % len(forms)].format(n) for n in N]
    with pytest.raises(JobError, match=f"column x .*{cause}.*--categorical x"):
        fit(cells)
    assert fit(cells, schema=SchemaOptions(categorical=["X"])).kind not in ("number", "date")
    assert fit(
        cells, schema=SchemaOptions(inherited=[fit(N).model_copy(update={"name": "z"})])
    ).kind not in ("number", "date")


@pytest.mark.parametrize(
    "cells",
    [
        [f"Order {n}" for n in N],
        [f"{n} {chr(n % 26 + 65)}ton Street" for n in N],
        [f"{n}123" if n % 4 else f"PC {n}5" for n in N],
        [f"ORD-{day}-7" for day in DAYS],
        [f"192.168.{n}.1" for n in N],
        [f"{n}-555-0199" for n in N],
        [f"Film {chr(n % 26 + 65)} ({1850 + n})" for n in N],
        [f"{n % 5 + 1}{'-' * (n % 2)}" for n in N],
    ],
)
def test_names_and_codes_with_digits_are_not_refused(cells):
    assert fit(cells).kind not in ("number", "date")


def test_the_dash_of_an_accounting_format_is_zero():
    column = fit([f" ${n}.50 " if n % 4 else " $-   " for n in N])
    assert (column.missing, read(column, [" $-   "])) == (None, [0])


def test_a_workbook_with_decimal_commas_as_text_is_not_misread():
    column = fit([f"{n}.5" for n in N])
    with pytest.raises(JobError, match=r"'1\.435' in line 3 is ambiguous"):
        read_columns(replace(table(["3.237,67", "1.435"]), decimal="."), [column])


def test_a_model_of_times_in_utc_converts_other_zones():
    column = fit([f"{day}T09:00Z" for day in DAYS])
    assert read(column, ["2025-02-01T11:00+02:00"]) == [parse_date("2025-02-01 09:00")]


def test_many_periods_are_dates():
    cells = [f"{2000 + n // 4}Q{n % 4 + 1}" for n in range(80)]
    assert read(fit(cells), ["2001Q2"]) == [parse_date("2001-04-01")]


def test_a_fraction_among_percentages_is_refused():
    with pytest.raises(JobError, match=r"may mean 0\.5% or 50%"):
        read_columns(table(["0.5"]), [fit([f"{n}%" for n in N])])


def test_a_point_that_may_separate_thousands_is_refused():
    text = "x\ty\n" + "".join(f"{'1.' * (n % 3 == 0)}{n}\t{n % 2}\n" for n in N)
    with pytest.raises(JobError, match=r"1\.102 in line 4, column x is ambiguous"):
        fit_table(parse_csv(text, ["y"]), "y")
