import pytest
import torch

from coterie.data.samples.datasets import find_images, read_table
from coterie.errors import JobError

EXPECTED = [[[31.0, 1.5], [40.0, 2.0]], [1, 0]]


def read(path):
    return [t.tolist() for t in read_table(path, ["age", "size"], "label", ["no", "yes"]).tensors]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_table_as_a_spreadsheet_saves_it(tmp_path, encoding):
    text = "May\r\n\r\nName;Label;Size ;AGE\r\nRené; Yes;1,5;31\r\n;;;\r\nBo;NO;2;40\r\n"
    (tmp_path / "t.csv").write_bytes(text.encode(encoding))
    assert read(tmp_path / "t.csv") == EXPECTED


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("age,label\n1,no", "no column size among age, label"),
        ("age,size,label\n1,,no", "line 2, column size"),
        ("age,size,label\n1,2,no\n1,2,1", "'1' in line 3.* classes no, yes"),
        (
            "age,size,label\n1,1e39,no",
            "range of float32, but the file has 1e.39 in line 2, column size",
        ),
        ('age,size,label,note\n1,2,no,"a\n3,4,yes,b\n', "quote in line 2 is not closed"),
        ("age;size;label\n1;1.250;no", "1.250 in line 2, column size is ambiguous"),
        ("age,size,label\n", "no rows below its header"),
    ],
)
def test_a_wrong_table_is_refused_with_the_place(tmp_path, text, error):
    (tmp_path / "t.csv").write_text(text)
    with pytest.raises(JobError, match=error):
        read(tmp_path / "t.csv")


def test_parquet(tmp_path):
    from pyarrow import parquet, table

    path = tmp_path / "t.parquet"
    columns = {"Label": ["yes", "no"], "size": ["1.5", "2"], "age": [31, 40], "x": [[], [1]]}
    parquet.write_table(table(columns), path)
    assert read(path) == EXPECTED
    parquet.write_table(table({**columns, "age": [31, None]}), path)
    with pytest.raises(JobError, match="row 2, column age"):
        read(path)
    path.write_text("age,size")
    with pytest.raises(JobError, match="not valid Parquet"):
        read(path)


def test_skipped_rows_are_reported_and_a_class_is_never_a_total(tmp_path, capsys):
    path = tmp_path / "t.csv"
    path.write_bytes("grade,Größe\nAverage,2\nAverage,2\ngrün,3\nTotal,7\n".encode())
    inputs, labels = read_table(path, ["größe"], "grade", ["average", "grün"]).tensors
    assert (inputs.tolist(), labels.tolist()) == ([[2], [2], [3]], [0, 0, 1])
    assert "t.csv: Line 5 ('Total') is skipped" in capsys.readouterr().err


def test_integer_inputs_are_neither_rounded_nor_truncated(tmp_path):
    path = tmp_path / "t.csv"
    path.write_text("id\n16777217\n")
    assert read_table(path, ["id"], dtype=torch.int64).tensors[0].tolist() == [[16777217]]
    path.write_text("id\n1\n1.5\n")
    with pytest.raises(JobError, match=r"whole numbers .* 1\.5 in line 3, column id"):
        read_table(path, ["id"], dtype=torch.int64)


def test_images_are_found_without_system_files(tmp_path, capsys):
    for name in ("cat/a.png", "cat/._a.png", "cat/@eaDir/a.png", "cat/b.heic", "dog/x.png/c.JPG"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert find_images(tmp_path) == [tmp_path / "cat/a.png", tmp_path / "dog/x.png/c.JPG"]
    assert "are read: cat/b.heic." in capsys.readouterr().err
