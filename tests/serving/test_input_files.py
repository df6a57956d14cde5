"""The command predict, on files as people save them."""

from __future__ import annotations

import csv
import io
import json
import re
from types import SimpleNamespace

import numpy as np
import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.data.samples.arrays import TensorSpec
from coterie.data.samples.sample_files import FileReader
from coterie.errors import JobError
from coterie.serving.inputs.input_forms import read_files

ROWS = np.arange(12, dtype=np.float32).reshape(3, 1, 2, 2) / 4
NUMBERS = FileReader([TensorSpec("input", "FP32", (-1, 2))])
NAMED = FileReader(NUMBERS.specs, ["Größe", "b"])
TEXTS = FileReader([TensorSpec("input", "BYTES", (-1,), "text")])
PAIRS = FileReader([TensorSpec("input", "BYTES", (-1, 2), "text")], ["a", "b"])


def run(*words):
    return CliRunner().invoke(app, [str(word) for word in words])


def test_all_formats_give_the_same_answers(train):
    folder, flat = train(), ROWS.reshape(3, 4)
    np.save("a.npy", ROWS)
    np.savez("a.npz", pictures=ROWS.squeeze(1))
    np.savetxt("a.csv", flat, delimiter=",")
    with open("a.json", "w") as file:
        json.dump({"instances": flat.tolist()}, file)
    with open("a.jsonl", "w") as file:
        file.writelines(f"{json.dumps({'input': row})}\n" for row in ROWS.tolist())
    answers = {
        kind: run("predict", folder, f"a.{kind}").stdout
        for kind in ("npy", "npz", "csv", "json", "jsonl")
    }
    assert len(set(answers.values())) == 1
    rows = [*csv.DictReader(io.StringIO(answers["npy"]))]
    assert [sorted(row) for row in rows] == [["prediction", "probability"]] * 3


def test_several_files_name_each_answer(train):
    folder = train()
    np.save("one.npy", ROWS[0])
    np.save("two.npy", ROWS[1:])
    done = run("predict", folder, "one.npy", "two.npy", "--out", "answers.json")
    assert done.exit_code == 0, done.output
    with open("answers.json") as file:
        answers = json.load(file)
    assert [answer["file"] for answer in answers] == ["one.npy", "two.npy", "two.npy"]
    assert len(answers[0]["output"]) == 3


@pytest.mark.parametrize(
    ("name", "content", "found"),
    [
        ("a.json", b"[[1, 2], [3]]", r"record 2 has the shape \[1\]"),
        ("a.json", b"{", "not valid JSON"),
        ("a.json", b'["one"]', 'has "one" in record 1'),
        ("a.csv", b"1,2,3\n", r"samples of shape \[1, 2, 2\]"),
        ("a.csv", b"1,2,3,x\n4,5,6,7\n", "has 'x' in line 1"),
        ("a.npy", b"no array", "numpy.save"),
        ("a.docx", b"", "Save it as .npy"),
        ("a.png", b"", "--use content=image"),
    ],
)
def test_bad_files_are_refused_with_a_remedy(train, name, content, found):
    folder = train()
    with open(name, "wb") as file:
        file.write(content)
    done = run("predict", folder, name)
    assert done.exit_code == 2
    assert re.search(found, done.stderr), done.stderr


def read(reader, path, text, encoding="utf-8"):
    path.write_bytes(text.encode(encoding))
    return reader.read(path)["input"].tolist()


@pytest.mark.parametrize(
    ("name", "text", "encoding"),
    [
        ("a.csv", "b;Größe\r\n2;1\r\n4;3\r\n", "utf-8-sig"),
        ("a.csv", "b,Größe\n2,1\n4,3\n", "utf-32"),
        ("a.txt", "b\tGröße\r\n2\t1\r\n4\t3\r\n", "utf-16"),
        ("a.json", '{"b": [2, 4], "Größe": [1, 3]}', "utf-8"),
        ("a.json", '{"b": 2, "Größe": 1}\n{"B": "4", "größe": 3}\n', "utf-8-sig"),
        ("a.json", '{"b": {"1": 4, "0": 2}, "Größe": {"0": 1, "1": 3}}', "utf-8"),
        ("a.jsonl", '[{"b": 2, "Größe": 1}, {"b": 4, "Größe": 3}]', "utf-8"),
    ],
)
def test_columns_are_found_by_name(tmp_path, name, text, encoding):
    assert read(NAMED, tmp_path / name, text, encoding) == [[1, 2], [3, 4]]


@pytest.mark.parametrize(
    ("reader", "name", "text", "error"),
    [
        (NUMBERS, "a.json", "[[1, 2], [NaN, 4]]", "has NaN in record 2"),
        (NUMBERS, "a.json", "[[1, 2], [1e39, 4]]", r"float32, but the file has 1e\+39 in sample 2"),
        (NUMBERS, "a.jsonl", "1\n2\n", "Put one sample in each row"),
        (NUMBERS, "a.csv", "x\n1\n2\n", "Put one sample in each row"),
        (NUMBERS, "a.jsonl", "[1, 2]\r\n[3, 4]\r\n[5,\r\n", "Line 3 is not valid JSON"),
        (NAMED, "a.csv", "1\n2\n", "no header"),
        (NAMED, "a.jsonl", '\n{"Größe": 1, "b": null}', "null in line 2, field b"),
        (NAMED, "a.json", '[{"Größe": 1, "b": 2}, {"Größe": 1}]', "no field b in record 2"),
        (NAMED, "a.json", '[{"Größe": 1, "b": 2, "b": 3}]', "'b' occurs twice"),
        (TEXTS, "a.json", '[["a", "b"], ["c", "d"]]', "one text per sample"),
        (TEXTS, "a.json", '[{"text": "a"}, {"text": 7}]', "has 7 in record 2, field text"),
        (PAIRS, "a.txt", "x\ny\n", "2 texts per sample, but each sample has 1"),
        (TEXTS, "a.txt", "a text\0with a NUL\n", "NUL byte in line 1"),
        (FileReader(TEXTS.specs, "ab"), "a.csv", "a,b\nx,y\n", "one text per sample"),
        (FileReader(TEXTS.specs, "ab"), "a.jsonl", '{"a": "x", "b": "y"}', "one text per sample"),
    ],
)
def test_errors_name_the_file_the_record_and_the_field(tmp_path, reader, name, text, error):
    with pytest.raises(JobError, match=f"{name}: .*{error}"):
        read(reader, tmp_path / name, text)


def test_columns_that_are_matched_by_position_are_reported(tmp_path, capsys):
    assert read(NAMED, tmp_path / "a.csv", "1,2\n") == [[1, 2]]
    assert "the columns are read as Größe, b." in capsys.readouterr().err
    assert read(NUMBERS, tmp_path / "a.csv", "b,a\n1,2\n") == [[1, 2]]
    assert "in the order of the file" in capsys.readouterr().err


def test_further_pages_of_an_image_are_reported(tmp_path, capsys):
    from PIL import Image

    page = Image.new("L", (2, 2))
    page.save(tmp_path / "a.tif", save_all=True, append_images=[page])
    FileReader([TensorSpec("input", "BYTES", (-1,), "image")]).read(tmp_path / "a.tif")
    assert "Only the first of several images" in capsys.readouterr().err


def test_both_texts_of_a_pair_are_read(tmp_path):
    assert read(PAIRS, tmp_path / "a.csv", "b,a\nx,y\n") == [["y", "x"]]
    assert read(PAIRS, tmp_path / "a.jsonl", '{"b": "x", "a": "y"}') == [["y", "x"]]
    named = tuple(TensorSpec(name, "BYTES", (-1,), "text") for name in ("text", "text_pair"))
    model = SimpleNamespace(inputs=TEXTS.specs, preprocessing=SimpleNamespace(other_inputs=[named]))
    (tmp_path / "a.csv").write_text("text_pair,text\nx,y\n")
    inputs, _ = read_files([tmp_path / "a.csv"], model)
    assert {name: each.tolist() for name, each in inputs.items()} == {
        "text": ["y"],
        "text_pair": ["x"],
    }


def test_an_array_with_nan_is_refused(tmp_path):
    np.save(tmp_path / "a.npy", [[1, 2], [3, np.nan]])
    with pytest.raises(JobError, match=r"a.npy: .* nan in sample 2 of input, at \[1\]"):
        NUMBERS.read(tmp_path / "a.npy")


def test_only_line_ends_separate_texts(tmp_path, capsys):
    texts = ["a\u2028b", "c\x0cd\x85e", "f"]
    assert read(TEXTS, tmp_path / "a.txt", "{}\r\n\r\n{}\r{}\n\n".format(*texts)) == texts
    assert "no values: line 2." in capsys.readouterr().err


def test_a_folder_is_read_without_system_files_and_a_broken_image_is_named(train, project):
    import shelf
    from PIL import Image

    folder, images = train(shelf.Pictures), project / "images"
    images.mkdir()
    Image.new("L", (2, 2)).save(images / "x.png")
    for name in ("._x.png", "Thumbs.db", "y.xcf"):
        (images / name).write_bytes(b"\0\5\26\7")
    done = run("predict", folder, "images")
    assert [row["file"] for row in csv.DictReader(io.StringIO(done.stdout))] == ["images/x.png"]
    assert "only image files are read: y.xcf." in done.stderr
    (images / "z.png").write_bytes(b"no image")
    done = run("predict", folder, "images")
    assert done.exit_code == 2
    assert "images/z.png" in done.stderr
    (images / "z.png").unlink()
    (images / "more").mkdir()
    Image.new("L", (2, 2)).save(images / "more" / "w.png")
    rows = csv.DictReader(io.StringIO(run("predict", folder, "images").stdout))
    assert [row["file"] for row in rows] == ["images/more/w.png", "images/x.png"]
