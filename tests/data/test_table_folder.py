"""Folders of Parquet or CSV parts, in the forms that Spark writes."""

import datetime
import gzip
import json
from pathlib import Path

import pyarrow
import pytest
from pyarrow import parquet
from typer.testing import CliRunner

from coterie.cli import app
from coterie.data.files.sources import DataSource
from coterie.data.samples.datasets import read_table
from coterie.data.tables import kept_tables
from coterie.data.tables.records import read_all_columns
from coterie.errors import JobError
from coterie.llm.training_data.chats import read_chats

PART, OTHER = "part-00000-a.csv", "part-00001-a.csv"
OLD, NEW = "part-00000-tid-1-a.csv", "part-00000-tid-2-a.csv"
EMPTY = pyarrow.table({"x": pyarrow.array([], "int32")})


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(files, folder="out"):
    for name, content in {"_SUCCESS": "", "._SUCCESS.crc": "crc", **files}.items():
        (path := Path(folder, name)).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, str):
            path.write_bytes((gzip.compress if name.endswith(".gz") else bytes)(content.encode()))
        else:
            parquet.write_table(pyarrow.table(content), path, use_deprecated_int96_timestamps=True)
    return DataSource.of(folder)


def read(source, needed=()):
    table = read_all_columns(source, needed, list)
    return [table.names, *table.rows]


@pytest.mark.parametrize("suffix", ["snappy.parquet", "csv", "csv.gz"])
def test_partitions_become_the_last_columns_in_the_order_of_their_names(suffix):
    def part(*values):
        rows = "".join(f"{value}\n" for value in values)
        return {"x": values} if suffix.endswith("parquet") else f"x\n{rows}"

    source = write(
        {
            f"a%3Db=z%2F1%25+é/_n=007/part-00001.{suffix}": part(4),
            f"a%3Db=z%2F1%25+é/_n=007/part-00000.{suffix}": part(2, 3),
            f"a%3Db=__HIVE_DEFAULT_PARTITION__/_n=1/part-00000.{suffix}": part(1),
        }
    )
    rows = [(x, "z/1%+é", "007") for x in "234"]
    assert read(source) == [("x", "a=b", "_n"), ("1", "", "1"), *rows]
    assert read(DataSource.of("out/a%3Db=__HIVE*")) == [("x", "_n"), ("1", "1")]


@pytest.mark.parametrize(
    ("first", "second", "rows"),
    [
        ("a,1\nb,2\n", "c,3\n", ["_c0,_c1", "a,1", "b,2", "c,3"]),
        ("a,b\n", "c,d\n", ["_c0,_c1", "a,b", "c,d"]),
        ("a,b\na,c\n", "a,b\nd,b\n", ["_c0,_c1", "a,b", "a,c", "a,b", "d,b"]),
        ("0,1,2\n", "0,1,2\n", ["_c0,_c1,_c2", "0,1,2", "0,1,2"]),
        ("", "a,1\nb,2\n", ["_c0,_c1", "a,1", "b,2"]),
        ("", "good,yes\nbad,no\nfine,yes\n", ["_c0,_c1", "good,yes", "bad,no", "fine,yes"]),
        ("", "text,label\nbad,no\n", ["text,label", "bad,no"]),
        ("a|b,1\n", "c|d,2\n", ["_c0,_c1", "a|b,1", "c|d,2"]),
        ("x,y\n", "x,y\na,y\n", ["x,y", "a,y"]),
        ("x\t2024\na\t1\n", "x\t2024\nb\t2\n", ["x,2024", "a,1", "b,2"]),
    ],
)
def test_a_first_row_is_a_header_only_if_it_starts_every_part_and_is_unlike_the_samples(
    first, second, rows
):
    found = read(write({PART: first, OTHER: second}), needed=rows[0].split(",")[-1:])
    assert [*map(",".join, found)] == rows


@pytest.mark.parametrize(
    "line", [r'"say \"a\", b\\",c\d,"e' + '\nf"', r'"say ""a"", b\",c\d,"e' + '\nf"']
)
def test_quotes_are_escaped_by_backslashes_or_doubled(line):
    source = write({f"k=1/{PART}": f"x,y,z\n{line}\n"})
    assert read(source)[1:] == [('say "a", b\\', "c\\d", "e\nf", "1")]


def test_parquet_parts_may_be_empty_or_have_wider_types():
    last = datetime.datetime(9999, 12, 31)
    narrow = {"x": pyarrow.array([1], "int32"), "t": [last]}
    parts = [EMPTY, narrow, {"t": [None], "x": [2**40]}]
    source = write({f"part-{n}.parquet": part for n, part in enumerate(parts)})
    assert read(source) == [("x", "t"), ("1", str(last)), (str(2**40), "")]


@pytest.mark.parametrize(
    ("files", "problem"),
    [
        ({}, "no rows"),
        ({PART: "", OTHER: "x,y\n"}, "no rows"),
        ({"part-0.parquet": EMPTY}, "no rows"),
        ({f"_temporary/0/{PART}": "x\n1\n"}, "unfinished"),
        ({PART: "x\n1\n", f".spark-staging-1/{PART}": ""}, "unfinished"),
        ({PART: "x\n1\n", "_delta_log/0.json": ""}, "outdated rows"),
        ({PART: "x\n1\n", "_spark_metadata/0": ""}, "outdated rows"),
        ({"data/0.parquet": EMPTY, "metadata/v1.metadata.json": ""}, "outdated rows"),
        ({PART: "x\n1\n", "predictions.csv": "x\n1\n"}, "predictions.csv is not a part"),
        ({f"train/{PART}": "x\n1\n", f"test/{PART}": "x\n1\n"}, "is not a part"),
        ({f"{PART}.snappy": "?"}, "compressed with gzip"),
        ({PART: "x\n1\n", "part-1.parquet": EMPTY}, "differ in their format"),
        ({f"a=1/{PART}": "x\n1\n", f"b=1/{PART}": "x\n1\n"}, "partition columns"),
        ({PART: "x,y\n1,a\n", OTHER: "2,b\n"}, "starts with 2,b"),
        ({PART: "x,y\n1,2\n", OTHER: "y,x\n2,1\n"}, "starts with y,x"),
        (dict.fromkeys((PART, OTHER), "Title,\nx,y\n1,2\n"), "Put the header first"),
        ({PART: "1,2\n", OTHER: "3,4,5\n"}, f"{OTHER}: Line 1 has 3 cells"),
        ({"part-0.parquet": {"x": [1]}, "part-1.parquet": {"x": [1], "y": [2]}}, "columns y"),
        ({"part-0.parquet": {"x": [1]}, "part-1.parquet": {"x": ["a"]}}, "differ in their types"),
        ({"part-0.parquet": {"x": [1]}, "part-1.parquet": "PAR"}, "part-1.parquet: .* not valid"),
    ],
)
def test_a_folder_that_may_give_wrong_rows_is_refused(files, problem):
    with pytest.raises(JobError, match=problem):
        read(write(files))


@pytest.mark.parametrize("folder", ["", "k=1/"])
@pytest.mark.parametrize(
    ("marks", "stale"),
    [
        ({"_committed_2": json.dumps({"added": [NEW], "removed": [OLD]})}, OLD),  # overwritten
        ({"_started_2": ""}, NEW),  # aborted
        ({"_committed_2": json.dumps({"added": [], "removed": []})}, NEW),  # a repeated task
        ({"_committed_2": '{"add'}, NEW),
    ],
)
def test_stale_parts_of_databricks_are_refused_until_they_are_deleted(folder, marks, stale):
    commit = json.dumps({"added": [OLD], "removed": []})
    files = {OLD: "x\n1\n", NEW: "x\n2\n", "_started_1": "", "_committed_1": commit, **marks}
    with pytest.raises(JobError, match=f"{stale}. Run VACUUM"):
        read(write({folder + name: text for name, text in files.items()}))
    Path("out", folder, stale).unlink()
    assert [row[0] for row in read(DataSource.of("out"))] == ["x", "2" if stale == OLD else "1"]


def test_a_folder_of_other_data_files_is_refused_with_the_advice_to_use_a_pattern():
    Path("out").mkdir()
    Path("out/data_0.csv").write_text("x,y\n1,2\n")
    result = CliRunner().invoke(app, ["init", "out", "--label", "y"])
    assert "'out/*.parquet'" in f"{result.output}{result.exception}"


@pytest.mark.parametrize(
    ("log", "folder"), [("_delta_log/0.json", "k=1"), ("metadata/1.metadata.json", "data/k=1")]
)
def test_a_partition_of_a_table_with_a_log_is_refused(log, folder):
    write({log: "", f"{folder}/part-0.parquet": {"x": [1]}})
    with pytest.raises(JobError, match="outdated rows"):
        read(DataSource.of(f"out/{folder}"))


def test_images_and_unrelated_tables_do_not_make_a_table():
    assert write({f"y=cat/{PART}": "x\n1\n", "y=dog/1.PNG": ""}).is_image_folder()
    write({"train.csv": "x\n1\n", "test.csv": "x\n2\n"}, "splits")
    Path("splits/_SUCCESS").unlink()
    assert DataSource.of("splits").is_image_folder()


def test_a_folder_shares_the_parts_of_its_partitions():
    source = write({f"k=1/{PART}": "x\n1\n"})
    assert source.overlaps(DataSource.of("out/k=1"))
    with pytest.raises(JobError, match="named twice"):
        DataSource.of(["out", "out/k=1"]).files()


def test_changes_of_rows_and_partitions_are_noticed_but_new_file_names_are_not():
    source = write({f"k=1/{PART}": "x\n1\n"})
    first = source.digest()
    Path("out/k=1", PART).rename("out/k=1/part-00000-b.csv")
    assert source.digest() == first
    with kept_tables.keeping_tables():
        states = [(first, kept_tables._folder(source))]
        Path("out/k=1").rename("out/k=2")
        states.append((source.digest(), kept_tables._folder(source)))
        Path("out/k=2/part-00000-b.csv").write_text("x\n22\n")
        states.append((source.digest(), kept_tables._folder(source)))
    assert [len(set(each)) for each in zip(*states, strict=True)] == [3, 3]


@pytest.mark.parametrize("suffix", ["parquet", "csv"])
def test_datasets_and_conversations_are_read_from_folders(suffix):
    part = {"x": [1], "prompt": ["Hi"]} if suffix == "parquet" else "x,prompt\n1,Hi\n"
    write({f"n=5/response={word}/part-0.{suffix}": part for word in ("no", "yes")})
    tensors = read_table("out", ["x", "n"], "response", ["yes", "no"]).tensors
    assert [each.tolist() for each in tensors] == [[[1, 5], [1, 5]], [1, 0]]
    assert [chat.messages[-1]["content"] for chat in read_chats(Path("out"))[0]] == ["no", "yes"]


def test_the_commands_take_a_partition_column_as_the_label():
    def coterie(*words):
        result = CliRunner().invoke(app, words)
        assert result.exit_code == 0, result.output
        return result.stdout.splitlines()

    parts = {"a": {"x": [n / 7 for n in range(20)]}, "b": {"x": [9 + n / 7 for n in range(20)]}}
    write({f"y={label}/part-0.parquet": part for label, part in parts.items()}, "rows.parquet")
    coterie("train", "rows.parquet", "--label", "y", "--set", "until.steps=2")
    assert json.loads(coterie("evaluate", "rows", "rows.parquet", "--json")[-1])["samples"] == 40
    lines = coterie("predict", "rows", "rows.parquet", "--id", "y")
    assert [line[0] for line in lines] == [*"y", *"a" * 20, *"b" * 20]
