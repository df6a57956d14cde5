import pytest

from coterie.errors import JobError
from coterie.federation.data_files import read_table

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
        ("age,label\n1,no", "found no size among age, label"),
        ("age,size,label\n1,,no", "line 2, column size"),
        ("age,size,label\n1,2,no\n1,2,1", "classes no, yes, found '1' in line 3"),
        ("age,size,label\n", "samples below the header"),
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
    with pytest.raises(JobError, match="line 2, column age"):
        read(path)
    path.write_text("age,size")
    with pytest.raises(JobError, match="expected a Parquet file"):
        read(path)
