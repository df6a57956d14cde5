from dataclasses import replace
from datetime import UTC, date, datetime, timedelta

import numpy as np
import pytest
import torch

from coterie.config.column_spec import ColumnSpec
from coterie.config.table_spec import TableSpec
from coterie.data.features.dates import parse_date
from coterie.data.features.table_encoding import (
    encode,
    encode_labelled,
    known_values,
    read_columns,
    read_values,
    request_table,
    unfamiliar_values,
)
from coterie.data.features.table_fitting import SchemaOptions, fit_table
from coterie.data.features.table_split import Split
from coterie.data.tables.csv_table import CsvTable, parse_csv
from coterie.errors import JobError
from coterie.tasks.table_features import TableFeatures

DAYS = [date(2023, 1, 1) + timedelta(7 * n + n % 5) for n in range(60)]


def table(**columns):
    rows = [tuple(map(str, row)) for row in zip(*columns.values(), strict=True)]
    return CsvTable(tuple(columns), rows, range(2, len(rows) + 2))


def fit(cells, **options):
    rows = range(len(cells))
    found = table(x=cells, z=[n * n % 997 // 2 for n in rows], y=[n % 2 for n in rows])
    return ColumnSpec(**fit_table(found, "y", **options).keys["columns"][0])


def read(column, cells, **changes):
    return read_values(replace(table(x=cells), **changes), [column])[0]["x"].tolist()


def codes(cells, **keys):
    columns = [ColumnSpec(**{"name": "x", **keys})]
    return encode(read_values(table(x=cells), columns)[0], columns)


@pytest.mark.parametrize(
    "form",
    [
        *("%Y-%m-%d", "%Y/%m/%d", "%Y%m%d", "%d.%m.%Y", "%m/%d/%y", "%d-%b-%y", "%A, %B %d, %Y"),
        *("%Y-%m-%dT00:00:00+02:00", "%m/%d/%Y 12:00 AM", "%a %b %d 00:00:00 +0000 %Y"),
    ],
)
def test_dates_are_read_however_they_are_written(form):
    cells = [day.strftime(form) for day in DAYS]
    expected = [datetime(d.year, d.month, d.day, tzinfo=UTC).timestamp() for d in DAYS]
    assert read(fit([*cells, "", "NA"]), cells) == expected


def test_an_ambiguous_order_is_asked_for_once():
    cells = [f"{day}/{month}/2024" for day in range(1, 7) for month in range(2, 9)]
    with pytest.raises(JobError, match=r"'1/2/2024' in line 2.*--date-order dmy"):
        fit(cells)
    column = fit(cells, schema=SchemaOptions("dmy"))
    assert read(column, ["3/4/2024", "2024-04-03"]) == [parse_date("3 April 2024")] * 2
    with pytest.raises(JobError, match="'4/13/2024' in line 3, where a date such as 31/01/2024"):
        read(column, ["3/4/2024", "4/13/2024"])


@pytest.mark.parametrize("wrong", ["30/02/2023", "01/31/2023", "soon"])
def test_a_wrong_date_is_located(wrong):
    with pytest.raises(JobError, match=f"'{wrong}' in line 62"):
        fit([*(day.strftime("%d/%m/%Y") for day in DAYS), wrong])


@pytest.mark.parametrize(
    ("form", "first"),
    [("${},000", 1e4), ("{}.5%", 10.5), ("{} kg", 10), ("-€ {},50", -10.5), ("(£{})", -10)],
)
def test_inputs_and_labels_may_have_a_unit(form, first):
    cells = [form.format(n) for n in range(10, 40)] * 2
    assert read(fit(cells), cells[:1]) == [first]
    labelled = table(x=[n // 2 for n in range(60)], y=cells)
    spec = TableSpec(train="", **fit_table(labelled, "y").keys)
    assert encode_labelled(labelled, spec, "")[1][0] == first


def test_the_stored_notation_decides_what_a_number_means():
    column = fit([f"{n},5 €" for n in range(30)])
    assert read(column, ["1.250", "1,250 €", "- €"]) == [1250, 1.25, 0]
    assert read(column, ["1.125", "1.250 €"], decimal=".") == [1.125, 1250]  # as from JSON
    assert read(column, ["1.5"]) == [1.5]
    with pytest.raises(JobError, match=r"'1\.250' in line 3 is ambiguous"):
        read(column, ["1.5", "1.250"])
    with pytest.raises(JobError, match="a number in € is needed"):
        read(column, ["$5"])


@pytest.mark.parametrize(
    ("cells", "kind"),
    [
        ([f"{n % 24}:30" for n in range(60)], "time"),
        ([f"1.{n % 9 + 1}.10" for n in range(60)], "category"),
        ([f"{n % 9 * 2111:05}" for n in range(60)], "category"),
        ([f"{'$€'[n % 2]}{n % 10}" for n in range(60)], "category"),
        ([f"parcel {n} came late" for n in range(60)], "text"),
        ([f"这个包裹来得太晚了{n}" for n in range(60)], "text"),
        ([f"ab-{n}-cd" for n in range(60)], "ignored"),
    ],
)
def test_the_type_follows_from_the_values(cells, kind):
    assert fit(cells).kind == kind


def test_each_of_many_categories_has_its_own_codes():
    names = [f"shop{n}" for n in range(500)]
    assert len(np.unique(codes(names, **fit(names * 4).model_dump()), axis=0)) == 500


def test_the_hashes_of_stored_runs_do_not_change():
    assert codes(["Late, late"], type="text", max_tokens=4).tolist() == [[8085, 33646, -1, -1]]
    assert codes(["Oslo", ""], type="category").tolist() == [
        [-2, 23763, 49230, 55023, 20030],
        [-1, -1, -1, -1, -1],
    ]


@pytest.mark.parametrize(
    ("kind", "keys"),
    [("number", {"bins": [0, 2, 9], "fill": 3}), ("category", {"categories": [1, 2]})],
)
def test_codes_expand_to_the_features_of_a_job_without_types(kind, keys):
    cells, expand = [-1, 0, 1, 2, 4.5, 99, ""], TableFeatures([ColumnSpec(name="x", **keys)])
    found = expand(torch.from_numpy(codes(cells, type=kind, **keys)))
    np.testing.assert_allclose(found, codes(cells, **keys), atol=1e-6)


@pytest.mark.parametrize(("kind", "num_rows"), [("text", 2), ("category", 1)])
def test_a_sentence_is_not_taken_for_a_total(kind, num_rows):
    known = known_values([ColumnSpec(name="x", type=kind)])
    text = "x,y\nhello,1\nI see what you mean,1\nGrand average,1\n"
    assert len(parse_csv(text, ["x", "y"], classes=known).rows) == num_rows


def test_a_quoted_decimal_comma_means_the_same_in_json_as_in_csv():
    column = fit([f"{n},5" for n in range(30)])
    assert read(column, ["19,563", "1.125"], decimal=".") == [19.563, 1.125]


def test_an_ambiguous_comma_in_json_or_parquet_is_reported():
    found = replace(table(x=[f"{n + 1},125" for n in range(30)], y=[0, 1] * 15), decimal=".")
    assert "'1,125' in line 2, which is read as 1125" in " ".join(fit_table(found, "y").notes)


@pytest.mark.parametrize("years", [(1924, 1983), (1940, 2006), (1975, 2030)])
def test_short_years_do_not_jump_by_a_century(years):
    days = [date(year, 3, 14) for year in range(*years)]
    cells = [day.strftime("%d-%b-%y") for day in days]
    column = fit(cells)
    assert read(column, cells) == read(column, days)
    assert read(column, cells[:1]) == read(column, days[:1])
    found = table(x=cells, y=[n % 2 for n in range(len(days))])
    fitted = fit_table(found, "y", split=Split("time", "x"))
    assert fitted.labelled.held_out(fitted.split)[-5:].all()


def warnings(column, cells):
    return " ".join(unfamiliar_values(table(x=cells), {}, [column]))


@pytest.mark.parametrize("zones", [("-05:00", "-04:00"), (" EST", " EDT"), ("", "")])
def test_a_time_zone_that_training_lacked_is_refused(zones):
    cells = [f"{day} {n % 24:02}:00{zones[n % 2]}" for n, day in enumerate(DAYS)]
    column = fit(cells, split=Split("none"))
    assert column.kind == "date"
    read_columns(table(x=[*cells, "", "2023-05-01 17:00"]), [column])
    in_utc = ["", "2023-05-01T21:00:00.000Z"]
    with pytest.raises(JobError, match="in line 3, in another time zone"):
        read_columns(table(x=in_utc), [column])
    with pytest.raises(JobError, match="in record 2, in another time zone"):
        request_table({"x": in_utc}, [column], str)


@pytest.mark.parametrize(
    ("zones", "new"), [(("-05:00", "-05:00"), "-04:00"), (("-05:00", "+09:00"), "+02:00")]
)
def test_summer_time_and_local_times_of_many_zones_are_read_as_written(zones, new):
    column = fit([f"{day} {n % 24:02}:00{zones[n % 2]}" for n, day in enumerate(DAYS)])
    read_columns(table(x=[f"2023-05-01 17:00{new}"]), [column])
    assert read(column, [f"2023-05-01 17:00{new}"]) == read(column, ["2023-05-01 17:00"])


def test_dates_without_the_time_that_the_model_reads_are_reported():
    column = fit([f"{day} {n % 24:02}:00" for n, day in enumerate(DAYS)])
    assert "midnight" in warnings(column, DAYS)
    assert not warnings(column, [""])
    assert not warnings(fit(DAYS, split=Split("none")), DAYS)


def test_an_edited_date_column_asks_for_its_order():
    with pytest.raises(JobError, match="`order: dmy`"):
        codes(["19.06.2013"], type="date")
