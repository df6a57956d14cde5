"""Amounts, dates, missing values, totals, identifiers and labels, as people write them."""

# ruff: noqa: RUF001

import math
import random
from datetime import date, timedelta

import numpy as np
import pytest

from coterie.config.table_spec import TableSpec
from coterie.data.features.dates import parse_date, parse_time
from coterie.data.features.table_encoding import read_columns
from coterie.data.features.table_fitting import SchemaOptions, fit_table
from coterie.data.features.table_split import Split
from coterie.data.features.tags import find_combination
from coterie.data.tables.csv_table import CsvTable, parse_csv
from coterie.data.tables.sum_rows import without_sums
from coterie.errors import JobError
from coterie.serving.inputs.preprocessing import encode_columns

NUMBERS = range(100, 400, 5)


def table(**columns):
    rows = [tuple(map(str, row)) for row in zip(*columns.values(), strict=True)]
    return CsvTable(tuple(columns), rows, range(2, len(rows) + 2))


def fit(cells, labels=None, **options):
    """Return the job with the column x, and its notes."""
    rows = range(len(cells))
    found = table(x=cells, z=[n * n % 97 // 2 for n in rows], y=labels or [n % 2 for n in rows])
    fitted = fit_table(found, "y", **options)
    return TableSpec(train="a.csv", **fitted.keys), " ".join(fitted.notes)


def read(spec, *cells):
    return read_columns(table(x=cells), spec.inputs[:1])[0]["x"].tolist()


@pytest.mark.parametrize(
    ("form", "unit", "cell", "value"),
    [
        ("{}.5平米", "平米", "89.5 平米", 89.5),
        ("{}kg", "kg", "5", 5),
        ("{}㎡", "m2", "61.7m²", 61.7),
        ("28,{}元/平米", "元/平米", "９，８００元/平米", 9800),
        ("{}万", "万", "1.2亿", 12_000),
        ("{}万円", "万円", "1億2,000万円", 12_000),
        ("¥{}万", "万¥", "￥3亿", 30_000),
        ("{} тыс. руб.", "тыс. руб.", "1 200 тыс. руб.", 1200),
        ("${}K", "$", "$1.13M", 1_130_000),
        ("£{}m", "£", "-£2bn", -2e9),
        ("１，{}", None, "3万5000", 35_000),
        ("{}", None, "٣٫٥", 3.5),
    ],
)
def test_amounts_are_read_in_the_unit_of_their_column(form, unit, cell, value):
    spec, _ = fit([form.format(n) for n in NUMBERS])
    assert (spec.columns[0].kind, spec.columns[0].unit) == ("number", unit)
    assert read(spec, cell) == [value]
    with pytest.raises(JobError, match="is needed"):
        read(spec, "5斤")


def test_magnitudes_among_plain_numbers_are_multiplied_or_reported():
    spec, notes = fit([f"{n / 100}万" if n % 2 else n for n in NUMBERS])
    assert read(spec, "9800", "1.2万") == [9800, 12_000]
    assert "'1.05万' is read as 10500" in notes
    with pytest.raises(JobError, match="mixes units"):
        fit([f"{n / 100}k" if n % 2 else n for n in NUMBERS])
    spec, _ = fit([f"{n}万" for n in NUMBERS])
    assert "read as a number in 万" in read_columns(table(x=["98", "2万"]), spec.inputs[:1])[1][0]


def test_an_east_asian_header_shows_that_commas_separate_thousands():
    text = "절도,y\n" + "".join(f'"1,{n}",{n % 2}\n{n},{n % 2}\n' for n in NUMBERS)
    [column] = fit_table(parse_csv(text, ["y"]), "y").keys["columns"]
    assert column["decimal"] == "."
    with pytest.raises(JobError, match="ambiguous"):
        fit_table(parse_csv(text.replace("절도", "x"), ["y"]), "y")


@pytest.mark.parametrize(("first", "is_total"), [("全国,45,450", True), ("北京,50,400", False)])
def test_a_first_row_that_adds_up_the_others_is_reported(first, is_total):
    text = f"地区,a,b\n{first}\n" + "".join(f"区{n},{n},{10 * n}\n" for n in range(1, 10))
    found = without_sums(parse_csv(text, ["a"]), (), True)
    assert len(found.rows) == 10
    assert ("Line 2 ('全国') looks like a total of the rows below" in str(found.notes)) == is_total


def test_codes_with_letters_stay_classes():
    seats = [f"{n % 15}{'AB'[n % 2]}" for n in range(90)]
    spec, notes = fit(seats, seats)
    assert (spec.columns[0].kind, len(spec.classes)) == ("category", 30)
    assert "mixes units" not in notes


@pytest.mark.parametrize(
    ("cell", "expected"),
    [
        ("2026年3月", "2026-03-01"),
        ("2026年3月15 9:00", "2026-03-15 09:00"),
        ("2026年3月5日 星期四 下午3:05", "2026-03-05 15:05"),
        ("2026/3/5 上午12:30:10", "2026-03-05 00:30:10"),
        ("２０２６年３月５日(木) 15時30分", "2026-03-05 15:30"),
        ("令和元年5月1日 午後0:30", "2019-05-01 12:30"),
        ("2026. 3. 5. 오후 3:05", "2026-03-05 15:05"),
        ("2026년 3월 5일", "2026-03-05"),
        ("5 марта 2026 г., 15:05", "2026-03-05 15:05"),
        ("٢٠٢٦/٠٣/٠٥ ٣:٠٥ م", "2026-03-05 15:05"),
        ("2026年3月5日晚上12点", "ambiguous"),
        ("2026年13月", "invalid"),
        ("3月5日", "without a year"),
    ],
)
def test_local_dates(cell, expected):
    assert parse_date(cell) == parse_date(expected)


def test_local_times():
    cells = ["下午3点半", "中午11:30", "中午1点", "3点"]
    assert [*map(parse_time, cells)] == [*map(parse_time, ["15:30", "11:30", "13:00"]), None]


def test_dates_without_a_year_have_no_weekday():
    spec, _ = fit([f"{1 + n % 12}月{1 + n % 28}日" for n in range(60)])
    column = spec.columns[0]
    assert (column.kind, column.order, column.parts) == ("date", "md", ["month", "day"])
    rows = encode_columns([column]).prepare({"x": np.array(["3月5日", "2031-03-05"], object)})
    assert rows[0].tolist() == rows[1].tolist()


def test_the_serial_dates_of_excel_are_read_among_dates_and_reported_alone():
    days = [date(2024, 1, 1) + timedelta(3 * n) for n in range(60)]
    serials = [(day - date(1899, 12, 30)).days for day in days]
    spec, _ = fit([*days[:30], *serials[30:]], split=Split("none"))
    assert spec.columns[0] == fit(days, split=Split("none"))[0].columns[0]
    spec, notes = fit(serials)
    assert spec.columns[0].kind == "number"
    assert "also Excel's number for 2024-01-01" in notes


@pytest.mark.parametrize("marks", [["无", "无"], ["--"], ["/", "暂无数据", "暂无数据"]])
@pytest.mark.parametrize("form", ["{}", "{}㎡", "2{}-01-31"])
def test_marks_for_missing_values_are_found_and_stored(marks, form):
    spec, notes = fit([*map(form.format, NUMBERS), *marks])
    assert spec.columns[0].kind in ("number", "date")
    assert spec.columns[0].missing == sorted({*marks})
    assert f"{marks[-1]!r} is read as a missing value in x" in notes
    assert read(spec, marks[-1])[0] == "" or math.isnan(read(spec, marks[-1])[0])


def test_a_mark_of_one_input_is_known_in_the_others():
    found = table(a=[*NUMBERS, "无", "无"], b=["无", 1, *NUMBERS], y=[0, 1] * 31)
    assert [column["missing"] for column in fit_table(found, "y").keys["columns"]] == [["无"]] * 2


def test_words_that_may_have_a_meaning_must_be_declared():
    cells = [*NUMBERS, "面议", "面议", "无", "无"]
    for inputs, labels in ((cells, None), (NUMBERS, [*NUMBERS[2:], "面议", "面议"])):
        with pytest.raises(JobError, match="--missing"):
            fit(inputs, labels)
    spec, _ = fit([*cells, -999], schema=SchemaOptions(missing=["面议", "无", "-999"]))
    assert spec.columns[0].bins[0] >= 100
    assert np.isnan(read(spec, "无", "-999.0")).all()
    rows = encode_columns(spec.inputs[:1]).prepare({"x": np.array([-999, np.nan])})
    assert rows[0].tolist() == rows[1].tolist()


def test_long_codes_are_identifiers_unless_they_measure_something():
    rng = random.Random(0)
    phones = [rng.randrange(13 * 10**9, 19 * 10**9) for _ in range(100)]
    cards = [f"110101{phone}{rng.choice('0123456789X')}" for phone in phones]
    assert [fit(cells)[0].columns[0].kind for cells in (phones, cards)] == ["ignored"] * 2
    assert fit(phones[:10] * 10, [n // 10 % 2 for n in range(100)])[0].columns[0].kind == "category"
    assert fit(phones, [phone / 7 for phone in phones])[0].columns[0].kind == "number"
    assert fit([phone // 10 for phone in phones])[0].columns[0].kind == "number"  # Unix times


ROWS = "name,a,b\nw,3,10元\nx,4,20元\ny,8,40元\n"


@pytest.mark.parametrize(
    ("rest", "kept"),
    [
        ("Yhteensä,15,70元\n", "wxy"),
        (",15,70元\nnote,,\n", "wxynote"),
        ("小计,15,70元\nz,1,5元\nv,2,5元\n小计,3,10元\n合计,18,80元\n", "wxyzv"),
        ("Total,,70元\n", "wxy"),
        ("z,15,60元\n", "wxyz"),
        ("x,15,70元\n", "wxyx"),
        ("平均,9,9元\n", "wxy平均"),
    ],
)
def test_rows_that_add_up_the_others_are_skipped(rest, kept):
    found = without_sums(parse_csv(ROWS + rest), (), skips=True)
    assert "".join(found.column("name")) == kept
    num_skipped = rest.count("\n") + 3 - len(found.rows)
    assert sum("is skipped as a total" in note for note in found.notes) == num_skipped


def test_a_stored_job_keeps_such_a_row_with_a_warning():
    found = without_sums(parse_csv(ROWS + "合计,15,70元\n"), (), skips=False)
    assert len(found.rows) == 4
    assert "Line 5 ('合计') looks like a total" in found.notes[0]
    assert not without_sums(parse_csv(ROWS + "合计,15,70元\n"), ["合计"], skips=True).notes


@pytest.mark.parametrize(
    ("classes", "has_tags"),
    [
        ("体育;财经;体育、财经;财经、科技;科技", True),
        ("['a'];['a', 'b'];['b', 'c'];['a', 'c']", True),
        ("a b;a c;b c;a;b;c", True),
        ("good;bad;very good;very bad;not good", False),
        ("Paris, France;Lyon, France;Rome, Italy", False),
        ("news;news/sport;news/art;shop/art;shop", False),
        ("A+;A-;B+;AB+;N/A;C#;C++;C", False),
        ("red;green;red/green", False),
    ],
)
def test_tags_are_told_from_names_with_several_parts(classes, has_tags):
    assert bool(find_combination(classes.split(";"))) == has_tags


def test_cells_with_several_labels_become_classes_only_on_request():
    labels = ["a", "b", "c", "a,b", "b,c"] * 12
    with pytest.raises(JobError, match=r"several labels in a cell, such as 'a,b'.*--objective"):
        fit(NUMBERS, labels)
    spec, notes = fit(NUMBERS, labels, is_classification=True)
    assert len(spec.classes) == 5
    assert "Each combination is one class" in notes


def test_only_new_jobs_with_inflected_words_embed_their_parts():
    spec, _ = fit([f"новые дома на улице {n}" for n in NUMBERS])
    [column, _] = spec.inputs
    stored = column.model_copy(update={"subwords": None})
    texts = {"x": np.array(["домами"], object)}
    counts = [(encode_columns([each]).prepare(texts) >= 0).sum() for each in (column, stored)]
    assert counts == [12, 1]
    assert fit([f"new houses in street {n}" for n in NUMBERS])[0].columns[0].subwords is None


def test_a_label_may_have_thousands_of_classes():
    labels = [f"c{n // 2}" for n in range(2200)]
    assert len(fit([n % 50 for n in range(2200)], labels)[0].classes) == 1100
    with pytest.raises(JobError, match="two rows each"):
        fit(NUMBERS, labels[::2][:60])
