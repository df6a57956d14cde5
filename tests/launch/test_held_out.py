"""The split of a table, and the reports of leaks, from the options to the datasets."""

from pathlib import Path

import numpy as np
import pytest

from coterie.config.table_spec import TableSpec
from coterie.data.samples.split import choose_held_out
from coterie.errors import JobError
from coterie.launch.jobs.held_out import HeldOutOptions
from coterie.launch.jobs.table_job import table_job
from coterie.tasks.building.table_task import read_datasets

N = np.arange(400)
A, B, C = np.random.default_rng(0).random((3, 400)).round(6)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(file="t.csv", **columns):
    rows = [columns, *zip(*columns.values(), strict=True)]
    Path(file).write_text("\n".join(",".join(map(str, row)) for row in rows))


def prepare(ignored=(), **options):
    """Return the task, its description, and the labels on each side of the split."""
    values, lines = table_job(
        Path("t.csv"), Path(), "y", ignored, None, held_out=HeldOutOptions(**options)
    )
    spec = TableSpec(**values["task"])
    train, test = (each.tensors[1].flatten().numpy() for each in read_datasets(spec, "."))
    assert f"{len(train)} rows for training and {len(test)} held out" in lines[0]
    if not spec.classes:  # The job was fitted on exactly the rows that are trained on.
        assert spec.label_mean == pytest.approx(train.mean(), abs=1e-3 * spec.label_std)
    return spec, "\n".join(lines), train, test


def test_duplicates_stay_together_despite_row_numbers_spelling_and_missing_labels():
    rows, words = N % 80, [f"{'wW'[n // 200]}{n % 2}" for n in N]
    write(no=N, a=A[rows], b=B[rows], c=C[rows], word=words, y=["", *rows[1:]])
    spec, _, train, test = prepare()
    assert (len(set(test)), set(train) & set(test)) == (16, set())
    released = TableSpec(**spec.model_dump(exclude={"split", "split_version"}))
    expected = rows[1:][choose_held_out(rows[1:] / 1, 0.2)]
    assert read_datasets(released, ".")[1].tensors[1].flatten().tolist() == expected.tolist()


def test_a_few_categories_are_not_duplicates():
    write(a=N % 5, b=N % 7, y=(N % 5 + N % 7) % 2)
    spec, text, *_ = prepare()
    assert spec.split == "random"
    assert "80 of 80 held-out rows also occur in training" in text


@pytest.mark.parametrize("ignored", [(), ("DAY",)])
@pytest.mark.parametrize("form", ["{}.01.2024", "2024-01-{:02}", "{}"])
def test_the_latest_rows_are_held_out(form, ignored):
    days = N % 25 + 1
    write(day=map(form.format, days), a=A, y=days)
    spec, text, train, test = prepare(ignored, time="Day")
    assert (train.max(), test.min()) == (20, 21)
    assert f"from day {form.format(21)} on" in text
    assert ("day" in spec.column_names) != bool(ignored)


@pytest.mark.parametrize(("num_groups", "num_held"), [(2, 1), (50, 10)])
def test_groups_stay_together(num_groups, num_held):
    write(patient=10**18 + N % num_groups, a=A, y=N)
    spec, _, *labels = prepare(group="patient")
    train, test = (set(each % num_groups) for each in labels)
    assert (len(test), train & test, spec.column_names) == (num_held, set(), ("a",))


def test_a_validation_file_replaces_the_split():
    write(a=A[:300], y=N[:300])
    write("v.csv", y=N[290:], a=A[290:])
    _, text, train, test = prepare(validation="v.csv")
    assert (len(train), test.min()) == (300, 300)
    assert "10 of 110 validation rows are left out of the score" in text


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"time": "gap"}, "needs a time in every row.*line 2"),
        ({"time": "one"}, "too few different values of one"),
        ({"group": "one"}, "too few different values of one"),
        ({"time": "word"}, "where a date"),
        ({"group": "y"}, "split by their label"),
        ({"group": "z"}, "no column z"),
        ({"group": "a", "time": "a"}, "cannot be combined"),
        ({"validation": "v.csv"}, "v.csv"),
    ],
)
def test_mistakes_are_explained(options, error):
    write(a=A, gap=["", *N[1:]], one=0 * N, word="pq" * 200, y=B)
    with pytest.raises(JobError, match=error):
        prepare(**options)


@pytest.mark.parametrize("numbers", [N + (N > 7), A.argsort(), N + 5000])
def test_row_numbers_are_no_inputs(numbers):
    write(x=numbers, a=A, y=B)
    assert prepare()[0].column_names == ("a",)


@pytest.mark.parametrize(
    ("x", "y", "note"),
    [
        (100 + 7 * N, B, "x look like row numbers"),
        (np.where(B > 0.9, "closed", "open"), B > 0.9, "exactly from x."),
        (np.where(B > 0.5, C.astype(str), ""), B > 0.5, "exactly from x."),
        (np.exp(9 * B), B, "exactly from x."),
        (B, A + B, "exactly from a, x."),
        (B, B + C, ""),
        (B, N < 8, ""),
        (B, N < 200, ""),
    ],
)
def test_only_suspicious_columns_are_reported(x, y, note):
    write(a=A, x=x, y=y)
    text = prepare()[1]
    assert note in text
    assert ("--ignore" in text) == bool(note)


def test_a_validation_file_is_checked_before_the_job_is_written():
    write(a=A[:300], y=N[:300])
    write("v.csv", y=N[:2], a=["soon", 1])
    with pytest.raises(JobError, match="'soon' in line 2"):
        table_job(Path("t.csv"), Path(), "y", [], None, held_out=HeldOutOptions("v.csv"))
