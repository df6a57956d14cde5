"""`predict` on one machine keeps finished rows, continues past bad ones, and writes each format."""

import os
import sys
from pathlib import Path

import numpy as np
import pytest

import coterie as api
from coterie.data.files import pieces
from coterie.data.files.data_file import DataFile
from coterie.serving.batch import store
from coterie.serving.batch.messages import pack, unpack
from tests.support import batch_jobs as jobs
from tests.support.batch_jobs import BAD, PREDICT, computed, expected, read_rows
from tests.support.commands import coterie

pd = pytest.importorskip("pandas")
TO_JSONL = f"{PREDICT} --out out.jsonl"
KEPT = Path("out.jsonl.partial")


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    jobs.write_project(".", 600)
    yield
    sys.modules.pop("batch_net", None)


@pytest.fixture
def _stopped():
    """Let a job stop at its 501st row, and correct that row."""
    Path("out.jsonl").write_text("earlier")
    jobs.write_rows(".", 600, {500: BAD})
    output = coterie(TO_JSONL, 2).output
    assert "rows.csv, sample 501" in output
    assert "500 finished rows are kept" in output
    assert Path("out.jsonl").read_text() == "earlier"
    jobs.write_rows(".", 600)
    os.remove("computed")


@pytest.mark.usefixtures("_stopped")
def test_a_resume_computes_only_the_missing_rows():
    coterie(f"{TO_JSONL} --resume")
    assert computed(".") == [*range(500, 600)]
    assert read_rows("out.jsonl") == expected(600)
    assert not KEPT.exists()


@pytest.mark.usefixtures("_stopped")
@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda: jobs.write_rows(".", 600, {3: 1}), "input has changed"),
        (lambda: jobs.write_rows(".", 400), "input has changed"),
        (lambda: jobs.write_weights(".", 3.0), "the model's files"),
        (lambda: Path("batch_net.py").write_text(f"{jobs.MODULE}A = 1") and "", "model's code"),
        (lambda: "--outputs output", "the option `outputs`"),
    ],
)
def test_a_resume_refuses_a_changed_job(change, named):
    before = KEPT.read_bytes()
    assert named in coterie(f"{TO_JSONL} --resume {change() or ''}", 2).output
    assert KEPT.read_bytes() == before


@pytest.mark.usefixtures("_stopped")
def test_equal_weights_with_a_new_date_are_the_same_model():
    os.utime("net.safetensors", (1, 1))
    coterie(f"{TO_JSONL} --resume")
    assert (computed("."), read_rows("out.jsonl")) == ([*range(500, 600)], expected(600))


@pytest.mark.usefixtures("_stopped")
def test_other_weights_with_the_same_date_are_another_model():
    status = os.stat("net.safetensors")
    jobs.write_weights(".", 3.0)
    os.utime("net.safetensors", ns=(status.st_atime_ns, status.st_mtime_ns))
    assert "the model's files" in coterie(f"{TO_JSONL} --resume", 2).output


@pytest.mark.usefixtures("_stopped")
def test_forgetting_to_resume_destroys_nothing():
    jobs.write_rows(".", 600, {10: BAD})
    assert "Add --resume" in coterie(TO_JSONL, 2).output
    jobs.write_rows(".", 600)
    assert "Resuming with 500 of 600" in coterie(f"{TO_JSONL} --resume").output


def test_bad_rows_keep_their_place_and_are_retried():
    jobs.write_rows(".", 600, {0: BAD, 300: "seven", 599: BAD})
    assert "exceeds --max-errors 2" in coterie(f"{TO_JSONL} --max-errors 2", 2).output
    assert "3 of 600 rows have an error" in coterie(f"{TO_JSONL} --max-errors 3 --resume").output
    rows = read_rows("out.jsonl")
    errors = {n: text for n, row in enumerate(rows) if (text := row.pop("error"))}
    assert [*errors] == [0, 300, 599]
    assert "line 302" in errors[300].lower()
    assert rows == [e | {"output": None} if n in errors else e for n, e in enumerate(expected(600))]
    jobs.write_rows(".", 600)
    os.remove("computed")
    coterie(f"{TO_JSONL} --resume")
    assert (computed("."), read_rows("out.jsonl")) == ([*errors], expected(600))


def test_a_full_disk_keeps_the_finished_rows(monkeypatch):
    jobs.write_rows(".", 9000)
    with monkeypatch.context() as patch:
        patch.setattr(store, "SCHEMA", f"{store.SCHEMA} PRAGMA max_page_count = 8;")
        assert "Free some space" in coterie(TO_JSONL, 2).output
    assert "Resuming with" in coterie(f"{TO_JSONL} --resume").output
    assert read_rows("out.jsonl") == expected(9000)


def test_two_commands_cannot_write_one_file():
    with store.Store.open(KEPT):
        assert "other command" in coterie(TO_JSONL, 2).output


@pytest.mark.parametrize("suffix", ["csv", "json", "parquet"])
def test_each_table_has_all_rows(suffix):
    jobs.write_rows(".", 600, {0: BAD})
    coterie(f"{PREDICT} --out out.{suffix} --max-errors 1")
    table = getattr(pd, f"read_{suffix}")(f"out.{suffix}")
    assert [*table] == ["id", "output", "error"]
    assert [*table["id"]] == [row["id"] for row in expected(600)]
    assert [*np.ravel([*table["output"][1:]])] == [*range(2, 1200, 2)]
    assert [*table["error"].dropna().index] == [0]


def test_python_returns_rows_or_writes_an_array():
    options = {"model": "batch_net:Net", "use": {"shape": [2]}}
    assert api.predict("net.safetensors", "rows.csv", id="id", **options) == expected(600)
    np.save("rows.npy", np.float32([[1, 1], [BAD, 2], [1, 3]]))
    path = api.predict("net.safetensors", "rows.npy", "out.npy", max_errors=1, **options)
    np.testing.assert_equal(np.load(path), [[2], [np.nan], [6]])


def spark_folder(table, name):
    table.assign(day=table.index // 20).to_parquet(name, partition_cols=["day"])
    Path(name, "_SUCCESS").touch()


def edited_csv(edit):
    return lambda table, name: Path(name).write_bytes(edit(table.to_csv(index=False)).encode())


FILES = {
    "a.parquet": lambda table, name: table.to_parquet(name),
    "spark": spark_folder,
    "a.jsonl": lambda table, name: table.to_json(name, orient="records", lines=True),
    "a.csv.gz": lambda table, name: table.to_csv(name),
    "wide.tsv": lambda table, name: table.to_csv(name, sep="\t", encoding="utf-16", index=False),
    "german.csv": lambda table, name: table.to_csv(name, sep=";", decimal=",", index=False),
    "title.csv": edited_csv(lambda text: f"\ufeffSales of May\n\n{text}"),
    "blanks.csv": edited_csv(lambda text: text.replace(".5\n", ".5\r\n\r\n")),
}


@pytest.mark.parametrize("name", FILES)
def test_a_file_reads_the_same_in_pieces(name, monkeypatch):
    ids = [f'行\n"{n}",' for n in range(50)]
    FILES[name](pd.DataFrame({"id": ids, "mark": 1, "number": np.arange(50) + 0.5}), name)
    command = f"{TO_JSONL.replace('rows.csv', name)} --use columns=[mark,number]"
    for num_bytes in (pieces.WHOLE_BYTES, 0):
        monkeypatch.setattr(pieces, "WHOLE_BYTES", num_bytes)
        monkeypatch.setattr(pieces, "MAX_ROWS", 7)
        coterie(command)
        assert read_rows("out.jsonl") == [{"id": ids[n], "output": [2 * n + 1]} for n in range(50)]


def test_a_peer_cannot_name_a_file():
    assert not isinstance(unpack(pack(Path("rows.csv"), keeps_paths=True)), Path)


@pytest.mark.usefixtures("_stopped")
def test_a_small_trial_keeps_the_rows_of_a_larger_job():
    jobs.write_rows(".", 3)
    coterie(TO_JSONL)
    jobs.write_rows(".", 600)
    assert "Resuming with 500 of 600" in coterie(f"{TO_JSONL} --resume").output


def test_hashes_stay_exact_as_ids():
    options = {"model": "batch_net:Net", "use": {"shape": [2], "columns": ["a", "b"]}, "id": "id"}
    Path("a.jsonl").write_text(f'{{"id": {2**63 + 1}, "a": 1, "b": 2}}')
    assert api.predict("net.safetensors", "a.jsonl", **options)[0]["id"] == 2**63 + 1
    spark_folder(pd.DataFrame({"id": (ids := [b"\xf8'\\", None]), "a": 1, "b": 2}), "spark")
    path = api.predict("net.safetensors", "spark", "spark/out.parquet", **options)
    assert [*pd.read_parquet(path)["id"]] == ids


@pytest.mark.parametrize("total", ["Alle,190,20", "合计,190,20\nSource: a survey"])
def test_the_table_of_a_run_is_divided_unless_it_may_end_in_a_total(total):
    file = DataFile(Path("rows.csv"), "rows.csv", skips_sums=True)
    file.path.write_text(text := "id,a,b\n" + "".join(f"c{n},{n * 7 % 20},1\n" for n in range(20)))
    assert [len(each.rows) for each in pieces.pieces_of(file, ["a", "b"], False)] == [20]
    file.path.write_text(text + total, "utf-8")
    with pytest.raises(pieces.Indivisible):
        [*pieces.pieces_of(file, ["a", "b"], False)]
