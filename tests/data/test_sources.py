import bz2
import datetime
import gzip
import lzma
import zipfile
from pathlib import Path

import openpyxl
import pyarrow
import pytest

from coterie.config.data_paths import paths_outside_root, with_data_below_root
from coterie.config.job import parse_job
from coterie.data import progress
from coterie.data.files import data_file, size_limits
from coterie.data.files.hub_splits import choose_split
from coterie.data.files.sources import DataSource
from coterie.data.tables import arrow_csv, kept_tables, records
from coterie.data.tables.records import read_all_columns, read_records
from coterie.errors import JobError

TABLE, ROWS = b"x,y\n1.5,a\n2,b\n", [("1.5", "a"), ("2", "b")]
COMPRESS = {
    "gz": gzip.compress,
    "bz2": bz2.compress,
    "xz": lzma.compress,
    "zst": lambda content: pyarrow.compress(content, "zstd", asbytes=True),
}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(*names):
    return read_all_columns(DataSource.of(names), ["y"], lambda found: [*filter(None, found)])


def write_archive(name, members):
    with zipfile.ZipFile(name, "w") as archive:
        for member, content in members.items():
            archive.writestr(member, content)


def write_book(formats=(), edits=(), **sheets):
    book = openpyxl.Workbook()
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        for row in rows:
            sheet.append(row)
    for cell, shown in formats:
        sheet[cell].number_format = shown
    book.save("b.xlsx")
    for old, new in edits:
        with zipfile.ZipFile("b.xlsx") as archive:
            parts = {name: archive.read(name).replace(old, new) for name in archive.namelist()}
        write_archive("b.xlsx", parts)


@pytest.mark.parametrize("suffix", COMPRESS)
def test_a_compressed_file_is_read_whole_or_refused(suffix, monkeypatch):
    path, compress = Path(f"a.csv.{suffix}"), COMPRESS[suffix]
    path.write_bytes(compress(TABLE[:7]) + compress(TABLE[7:]))
    assert read(path).rows == ROWS
    path.write_bytes(compress(TABLE)[:-5])
    with pytest.raises(JobError, match=f"^{path}: The file cannot be decompressed"):
        read(path)
    monkeypatch.setattr(size_limits, "ALWAYS_EXPANDED_BYTES", 1000)
    path.write_bytes(compress(b"\n" * 200_000))
    with pytest.raises(JobError, match="expands to more than"):
        read(path)


@pytest.mark.parametrize("cell", [b"a" * 200, b'"' + b"a\n" * 100 + b'"'], ids=["line", "quoted"])
def test_a_long_record_is_refused(cell, monkeypatch):
    monkeypatch.setattr(size_limits, "MAX_RECORD_BYTES", 100)
    monkeypatch.setattr(data_file, "CHUNK_BYTES", 16)
    Path("a.csv").write_bytes(TABLE + b"3," + cell + b"\n")
    with pytest.raises(JobError, match="record in line 4 exceeds"):
        read("a.csv")


def test_one_of_several_members_must_be_named():
    write_archive("a.zip", {"d/a.csv": TABLE, "__MACOSX/d/._a.csv": "?"})
    assert read("a.zip").rows == ROWS
    write_archive("a.zip", {"a.csv": TABLE, "d/b.jsonl": '{"x": 3, "y": "c"}'})
    assert read("a.zip#d/b.jsonl").rows == [("3", "c")]
    with pytest.raises(JobError, match=r"as in 'a.zip#a.csv'"):
        read("a.zip")


def test_several_files_are_joined_by_name_and_errors_name_the_file():
    Path("a.csv").write_bytes(TABLE)
    Path("b.csv").write_text("Y,x\nc,oops\n")
    assert read("*.csv").rows == [*ROWS, ("oops", "c")]
    with pytest.raises(JobError, match=r"'oops' in line 2 of b.csv, column x"):
        read("a.csv", "b.csv").select(["x"]).numbers()
    with pytest.raises(JobError, match="named twice"):
        read("a.csv", "*.csv")
    with pytest.raises(JobError, match="No file matches"):
        read("a.csv", "*.tsv")


@pytest.mark.parametrize(
    ("other", "problem"),
    [("y\nc", "no column x"), ("x,y,z\n1,c,2", "lacks the columns z"), ("x;y\n1.250;c", "differ")],
)
def test_files_that_do_not_match_are_refused(other, problem):
    Path("a.csv").write_bytes(TABLE)
    Path("b.csv").write_text(other)
    with pytest.raises(JobError, match=problem):
        read("*.csv")


@pytest.mark.parametrize("name", ["a[1].csv", "a.zip#1.csv"])
def test_an_existing_file_is_read_whatever_its_name(name):
    Path(name).write_bytes(TABLE)
    assert read(name).rows == ROWS


def test_a_sheet_keeps_dates_percentages_and_codes_and_loses_its_title_and_total():
    day = datetime.datetime(2024, 1, 31)
    row = ["a\nb", 1.25, day.date(), day, datetime.time(8), 0.075, 42]
    rows = [["Sales"], [], [*"yxabcde"], row, ["c", 2], ["Total", 3.25]]
    write_book([("F4", "0%"), ("G4", "00000")], [(b"A1:G6", b"A1:A1")], May=rows)
    table = read("b.xlsx")
    assert table.rows[0][2:] == ("2024-01-31", "2024-01-31 00:00:00", "08:00:00", "7.5%", "00042")
    assert (table.line_numbers, table.decimal) == ((4, 5), ".")


def test_an_ambiguous_number_that_a_sheet_stores_as_text_is_reported():
    write_book(May=[["y"], ["1,250"]])
    assert "stores 1,250 as text" in read("b.xlsx").notes[0]


def test_one_of_several_sheets_must_be_named():
    write_book(May=[["y"], [1]], June=[["y"], [2]])
    assert read("b.xlsx#june").rows == [("2",)]
    for name in ("b.xlsx", "b.xlsx#July"):
        with pytest.raises(JobError, match=r"May, June\. Name one"):
            read(name)


@pytest.mark.parametrize("result", [b"", b"0", b"6"])
def test_a_formula_needs_its_result(result):
    edits = [(old, b"<v>%s</v>" % result) for old in (b"<v></v>", b"<v />", b"<v/>")]
    write_book(edits=edits, May=[["x", "y"], [3, "=2*A2"]])
    if result == b"6":
        assert read("b.xlsx").rows == [("3", "6")]
    else:
        with pytest.raises(JobError, match="cell B2 has not been calculated"):
            read("b.xlsx")


@pytest.mark.parametrize("name", ["a.csv", "*.csv"])
def test_a_kept_table_is_not_parsed_again_until_its_file_changes(name, monkeypatch):
    monkeypatch.setattr(kept_tables, "MIN_CELLS", 0)
    monkeypatch.setattr(arrow_csv, "MIN_BYTES", 0)
    Path("a.csv").write_bytes(TABLE + b",\n")
    Path("b.csv").write_bytes(TABLE)
    with kept_tables.keeping_tables():
        table = read(name)
        numbers = table.select(["x"]).numbers()
        kept_tables.keep_table(Path(name), table, "y")
        with monkeypatch.context() as patch:
            patch.delattr(records, "_read_each")
            kept = read_records(Path(name).resolve(), ["x", "y"])
        assert (kept.rows, kept.notes) == (table.rows, table.notes)
        assert [*map(str, kept.line_numbers)] == [*map(str, table.line_numbers)]
        assert (kept.select(["x"]).numbers() == numbers).all()
        Path("a.csv").write_text("x,y\n9,z\n")
        assert read_records(Path(name), ["x", "y"]).rows[0] == ("9", "z")


def test_slow_reading_shows_its_progress(monkeypatch, capsys):
    monkeypatch.setattr(progress, "QUIET_S", 0)
    Path("a.csv").write_bytes(TABLE)
    read("a.csv")
    assert "Reading the rows: 33%" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["../*.csv", "../a.zip#/../job/a.csv", "hf://datasets/a/b"])
def test_no_form_of_name_leaves_the_root_unnoticed(name):
    task = {"kind": "table", "label": "y", "columns": [{"name": "x", "bins": [0, 1]}]}
    task["train"] = ["parts/*.csv", "b.xlsx#May", name]
    keys = {"batch": 1, "optimizer": "torch.optim:SGD", "until": {"steps": 1}}
    job = parse_job({"name": "t", "root": "job", "task": task, **keys})
    assert paths_outside_root(job) == [name]
    assert paths_outside_root(job, ["hub-datasets"]) == ([] if "hf:" in name else [name])
    assert not paths_outside_root(with_data_below_root(job))


@pytest.mark.parametrize(
    ("files", "train"),
    [
        ("README.md latest.csv b.csv", "b.csv latest.csv"),
        ("train.csv train.jsonl.gz test.csv", "train.jsonl.gz"),
        ("train/1.csv train/2.csv test/1.csv", "train/1.csv train/2.csv"),
    ],
)
def test_splits_follow_the_file_names_without_a_card(files, train):
    assert choose_split(files.split(), [], "")[2]["train"] == train.split()
