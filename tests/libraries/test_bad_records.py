"""A damaged record is one bad row of `predict`, and IDs keep their types."""

import datetime
import decimal
import json
import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from coterie.config.chat_options import DEFAULT_OPTIONS
from coterie.config.column_spec import ColumnSpec
from coterie.data.features.table_encoding import input_specs
from coterie.data.files import data_file, pieces
from coterie.data.files.data_file import DataFile
from coterie.data.samples.arrays import TensorSpec
from coterie.data.tables import arrow_csv, csv_table
from coterie.errors import JobError
from coterie.serving.batch.ids import IdColumn
from coterie.serving.batch.messages import ModelInfo, Part
from coterie.serving.batch.reading import InputFiles
from coterie.serving.batch.results import Results
from coterie.serving.batch.spool import ID, Spool

pa = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")
TEXTS = ModelInfo("model", ((TensorSpec("input", "BYTES", (-1,), "text"),),), ("output",))
GOOD = [f"café {n}" for n in range(9)]


@pytest.fixture
def read(tmp_path, monkeypatch):
    """Reads files into a spool, as `predict` does."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(pieces, "MAX_ROWS", 4)

    def read(*names, model=TEXTS, ids="", max_errors=2, encoding=""):
        files = [DataFile(Path(name), name, encoding=encoding) for name in names]
        ids = IdColumn(ids) if isinstance(ids, str) else ids
        InputFiles(spool := Spool(file), files, ids, max_errors).read(model, DEFAULT_OPTIONS)
        return spool

    with tempfile.TemporaryFile() as file:
        yield read


def texts_of(spool):
    rows = (n for n in range(len(spool)) if n not in spool.errors)
    return [text for n in rows for (text,) in spool.inputs(n, n + 1).values()]


def write_with(name, bad, encoding="utf-8"):
    """Write the good texts with their IDs, and a bad one as the sixth row."""
    form = {"a.csv": "{},{}\n", "a.jsonl": '{{"id": {}, "text": "{}"}}\n', "a.txt": "{1}\n"}[name]
    lines = [form.format(*row) for row in enumerate([*GOOD[:5], "BAD", *GOOD[5:]])]
    text = "id,text\n" * (name == "a.csv") + "".join(lines)
    Path(name).write_bytes(text.encode(encoding).replace(b"BAD", bad))


@pytest.mark.parametrize("whole_bytes", [0, 1 << 20])
@pytest.mark.parametrize("name", ["a.jsonl", "a.csv", "a.txt"])
@pytest.mark.parametrize("bad", [b"caf\xe9", b"a\0b"])
def test_a_damaged_byte_costs_one_row(read, monkeypatch, bad, name, whole_bytes):
    monkeypatch.setattr(pieces, "WHOLE_BYTES", whole_bytes)
    write_with(name, bad)
    spool = read(name, ids="id" * (name != "a.txt"))
    assert (texts_of(spool), [*spool.errors]) == (GOOD, [5])
    assert f"Line {6 + (name == 'a.csv')} has" in spool.errors[5]
    if name != "a.txt":
        assert [*map(int, spool.labels(0, 10)[ID])] == [*range(10)]
    with pytest.raises(JobError, match=r"(?i)line [67]"):
        read(name, max_errors=0)


@pytest.mark.parametrize("encoding", ["gb18030", "utf-8"])
def test_a_damaged_byte_costs_one_row_if_an_encoding_is_named(read, encoding):
    write_with("a.csv", b"\xff\xff", encoding)
    spool = read("a.csv", encoding="gb18030")
    assert (texts_of(spool), [*spool.errors]) == (GOOD, [5])


def test_another_encoding_is_not_taken_for_damage(read):
    Path("a.txt").write_bytes("元\n城市的河流\n".encode("gbk"))  # The first line is valid UTF-8.
    with pytest.raises(JobError, match="not in UTF-8"):
        read("a.txt")


@pytest.mark.parametrize("later", [b"", b'"x\ny"'])
def test_an_open_quote_costs_one_row(read, later):
    write_with("a.csv", b'"open')
    with open("a.csv", "ab") as file:
        file.write(b"10," + (later or b"z"))
    spool = read("a.csv")
    assert (texts_of(spool), [*spool.errors]) == ([*GOOD, "x\ny" if later else "z"], [5])
    assert "quote in line 7" in spool.errors[5]


def test_a_record_beyond_the_limit_costs_one_row(read, monkeypatch):
    monkeypatch.setattr(data_file, "MAX_RECORD_BYTES", 50)
    monkeypatch.setattr(pieces, "WHOLE_BYTES", 0)
    write_with("a.jsonl", b"x" * 200)
    spool = read("a.jsonl")
    assert (texts_of(spool), [*spool.errors]) == (GOOD, [5])
    assert "line 6 exceeds" in spool.errors[5]


def test_a_damaged_text_in_parquet_costs_one_row(read):
    texts = pa.array([b"a", b"caf\xe9", b"b"]).view(pa.string())
    parquet.write_table(pa.table({"text": texts}), "a.parquet")
    spool = read("a.parquet")
    assert (texts_of(spool), [*spool.errors]) == (["a", "b"], [1])


def test_a_broken_link_costs_one_row(read):
    model = ModelInfo("model", ((TensorSpec("input", "BYTES", (-1,), "image"),),), ("output",))
    Path("a.png").symlink_to("missing.png")
    Path("b.png").touch()
    spool = read("a.png", "b.png", model=model)
    assert (texts_of(spool), [*spool.errors]) == ([Path("b.png")], [0])
    with pytest.raises(JobError, match=r"a\.png.*--max-errors"):
        read("a.png", "b.png", model=model, max_errors=0)


@pytest.mark.parametrize("whole_bytes", [0, 1 << 20])
def test_a_table_model_of_one_text_reads_lines(read, monkeypatch, whole_bytes):
    monkeypatch.setattr(pieces, "WHOLE_BYTES", whole_bytes)
    columns = (ColumnSpec(name="review", type="text"),)
    model = ModelInfo("model", (input_specs(columns),), ("output",), ("review",), columns)
    lines = ["Good, really", '"Bad', "Total", "1,5", "review"]
    Path("a.txt").write_text("\n".join(lines))
    assert texts_of(read("a.txt", model=model)) == lines
    Path("a.txt").write_text("id\treview\n1\tGood, really\n")
    assert texts_of(read("a.txt", model=model)) == lines[:1]


def test_a_misspelled_column_of_pairs_is_refused(read):
    Path("a.csv").write_text("text,Text Pair\na,b\n")
    Path("a.jsonl").write_text('{"text": "a", "textPair": "b"}')
    for name in ("a.csv", "a.jsonl"):
        with pytest.raises(JobError, match="rename it to text_pair"):
            read(name)
    single = ModelInfo(TEXTS.name, TEXTS.forms, TEXTS.outputs, columns=("text",))
    assert texts_of(read("a.csv", "a.jsonl", model=single)) == ["a", "a"]


def test_a_text_of_megabytes_is_read_whole(read):
    Path("a.csv").write_text(f'id,text\n1,a\n2,"{(text := "é, " * 700_000)}"\n3,b\n', "utf-8")
    assert texts_of(read("a.csv")) == ["a", text, "b"]


def results_of(read, name, suffix, outputs=None, model=TEXTS):
    ids = IdColumn.find("id", [DataFile(Path(name), name)], suffix)
    spool = read(name, ids=ids)
    part = Part(len(spool), {"output": np.ones((len(spool), 2)) if outputs is None else outputs})
    results = Results(spool, model, suffix, ids, parts=lambda: iter([(0, part)]))
    results.write(Path(f"out{suffix}"))
    return parquet.read_table("out.parquet") if suffix == ".parquet" else [*results]


@pytest.mark.parametrize(
    "ids",
    [
        pa.array([2**64 - 1, None], "uint64"),
        pa.array(["", None]),
        pa.array([0.1, None], "float32"),
        pa.array([1_700_000_000_123_456_789, None], pa.timestamp("ns", "Asia/Tokyo")),
        pa.array([datetime.date(2024, 2, 29), None]),
        pa.array([decimal.Decimal("1.50"), None]),
        pa.array([b"\xf8\0", None], pa.binary(2)),
    ],
    ids=lambda ids: str(ids.type),
)
def test_ids_keep_their_type_in_parquet(read, ids):
    parquet.write_table(pa.table({"id": ids, "text": ["a", "b"]}), "a.parquet")
    assert results_of(read, "a.parquet", ".parquet")["id"].combine_chunks().equals(ids)


@pytest.mark.parametrize("ids", [[7, None], ["007", ""], [0.5, 1.0], [True, False], [7, "a"]])
def test_ids_keep_their_type_from_json(read, ids):
    Path("a.json").write_text(json.dumps([{"id": each, "text": "a"} for each in ids]))
    assert repr([row["id"] for row in results_of(read, "a.json", ".json")]) == repr(ids)
    wanted = ["7", "a"] if "a" in ids else ids
    assert repr(results_of(read, "a.json", ".parquet")["id"].to_pylist()) == repr(wanted)


@pytest.mark.parametrize("names", [(), ("cat", "dog")])
def test_missing_predictions_have_the_type_of_others(read, names):
    Path("a.csv").write_text("id,text\n1,a\n")
    model = ModelInfo("model", TEXTS.forms, ("output",), class_names=names, logits={"output"})
    missing, found = (
        results_of(read, "a.csv", ".parquet", np.full((1, 2), logit), model)
        for logit in (np.nan, 1.0)
    )
    assert (missing["prediction"].to_pylist(), missing.schema) == ([None], found.schema)


def test_the_text_in_a_list_is_not_taken_for_its_id(read):
    column = ColumnSpec(name="text", type="text")
    model = ModelInfo("model", (input_specs([column]),), ("output",), ("text",), (column,))
    Path("a.jsonl").write_text('{"id": 7, "text": "a"}\n["b"]\n')
    spool = read("a.jsonl", model=model, ids="id")
    assert [*spool.labels(0, 2)[ID]] == [7, None]
    assert "line 2, where an object is needed" in spool.errors[1]


def test_a_huge_cell_is_not_read_whole_to_choose_the_separator(monkeypatch):
    monkeypatch.setattr(csv_table, "MAX_PREVIEW_CHARS", 1000)
    content = b'id,text\n1,"' + b"a line\n" * 100_000 + b'"\n'
    assert len(arrow_csv.head_of(content, ["text"])) < 2 * arrow_csv.HEAD_BYTES


def test_half_an_emoji_is_named(read):
    write_with("a.jsonl", rb"half \ud83d")
    assert r"broken character '\ud83d' in line 6, field text" in read("a.jsonl").errors[5]


@pytest.mark.parametrize("bad", [b"null", b'"caf\xe9"', b'"open, [a]', b'"a\nb"', b"nope"])
@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("key", ["", "instances"])
def test_a_bad_record_of_a_json_list_costs_one_row(read, bad, indent, key):
    rows = [
        {"id": n, "text": text} for n, text in enumerate([*GOOD[:5], "BAD", '"}, {', *GOOD[5:]])
    ]
    text = json.dumps({key: rows} if key else rows, indent=indent)
    Path("a.json").write_bytes(text.encode().replace(b'"BAD"', bad))
    spool = read("a.json", ids="id")
    assert (texts_of(spool), [*spool.errors]) == ([*GOOD[:5], '"}, {', *GOOD[5:]], [5])
    assert "record 6" in spool.errors[5].lower()
    assert [*spool.labels(0, 11)[ID]] == [*range(11)]


@pytest.mark.parametrize(
    "text",
    [
        '{"text": {"0": "a", "1": null, "2": "b"}}',
        '{"text": ["a", null, "b"]}',
        '["a", null, "b"]',
        '{"text": "a"}\n{"text": \n{"text": "b"}\n',
    ],
)
def test_a_bad_record_costs_one_row_in_other_forms_of_json(read, text):
    Path("a.json").write_text(text)
    spool = read("a.json")
    assert (texts_of(spool), [*spool.errors]) == (["a", "b"], [1])


@pytest.mark.parametrize("text", ['[{"text": "a"}, {"text": "b"},', '["a", "open, wide, "b"]'])
def test_json_is_refused_if_its_records_cannot_be_counted(read, text):
    Path("a.json").write_text(text)
    with pytest.raises(JobError, match="not valid JSON"):
        read("a.json", max_errors=9)


def test_a_list_of_prompts_is_divided_but_a_chat_is_not(read):
    model = replace(TEXTS, is_language_model=True)
    Path("a.json").write_text('[{"prompt": "a"}, {"prompt": "b}, {"prompt": "c"}]')
    assert [*read("a.json", model=model).errors] == [1]
    Path("a.json").write_text('[{"role": "user", "content": "a"}, {"role": "nobody"}]')
    with pytest.raises(JobError, match="nobody"):
        read("a.json", model=model)


@pytest.mark.parametrize(("cell", "place"), [("#DIV/0!", "row 9"), ("=A3", "cell C9")])
def test_a_bad_cell_of_a_sheet_costs_one_row(read, cell, place):
    book = pytest.importorskip("openpyxl").Workbook()
    rows = [[n, "two\nlines", cell if n == 5 else n + 0.125] for n in range(8)]
    for row in (["Sizes"], ["id", "note", "size"], *rows[:2], [], *rows[2:]):
        book.active.append(row)
    book.save("a.xlsx")
    model = ModelInfo("model", ((TensorSpec("input", "FP32", (-1, 1)),),), ("output",), ("size",))
    spool = read("a.xlsx", model=model, ids="id")
    assert np.ravel(texts_of(spool)).tolist() == [n + 0.125 for n in range(8) if n != 5]
    assert place in spool.errors[5]
    assert [*map(int, spool.labels(0, 8)[ID])] == [*range(8)]


@pytest.mark.parametrize(
    ("name", "text", "wanted"),
    [
        ("a.csv", 'id,text\n1,a\n"2,b","open, wide\n', "2,b"),
        ("a.csv", 'text;id\na;1\n"open; wide;2\n', "2"),
        ("a.csv", 'text,id\na,1\n"open,"2"\n', "2"),
        ("a.jsonl", '{"id": 1, "text": "a"}\n{"id": 2, "text": "op\n', 2),
        ("a.jsonl", '{"id": 1, "text": "a"}\n{"text": "open, "id": 2}\n', 2),
        ("a.jsonl", '{"id": 1, "text": "a"}\n{"user": {"a": 1, "id": 9}\n', None),
    ],
)
def test_a_row_with_an_open_quote_keeps_its_id(read, name, text, wanted):
    Path(name).write_text(text)
    spool = read(name, ids="id")
    assert ([*spool.errors], spool.labels(0, 2)[ID][1]) == ([1], wanted)


@pytest.mark.parametrize(("top", "mark"), [("", ","), ("", "."), ("sep=;\n", ",")])
def test_a_bad_number_between_semicolons_costs_one_row(read, top, mark, capsys):
    model = ModelInfo("model", ((TensorSpec("input", "FP32", (-1, 1)),),), ("output",), ("size",))
    Path("a.csv").write_text(f"{top}id;size\n1;1{mark}5\n2;oops\n3;2{mark}25\n")
    spool = read("a.csv", model=model)
    assert (np.ravel(texts_of(spool)).tolist(), capsys.readouterr().err) == ([1.5, 2.25], "")
    assert f"line {3 + bool(top)}" in spool.errors[1]
    Path("a.csv").write_text(f"{top}id;size\n1;1.250\n2;oops\n3;2,25\n")
    with pytest.raises(JobError, match="oops"):  # Alone, the first row would be misread.
        read("a.csv", model=model)
