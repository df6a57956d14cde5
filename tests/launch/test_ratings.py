"""Columns of IDs, from the decision to the predictions."""

import json
from pathlib import Path

import numpy as np
import pytest

from coterie.config.job import load_job, parse_job
from coterie.data.features import table_fitting
from coterie.data.features.table_encoding import unfamiliar_values
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError
from coterie.launch.jobs.held_out import HeldOutOptions
from coterie.launch.jobs.table_job import table_job
from coterie.tasks.building.table_task import build_model, read_datasets
from tests.support.commands import coterie

RANDOM = np.random.default_rng(0)
USERS, ITEMS = np.divmod(RANDOM.permutation(110 * 40)[:3000], 40)
U, V = RANDOM.normal(size=(2, 110))[:, USERS], RANDOM.normal(size=(2, 40))[:, ITEMS]
NOISE = RANDOM.normal(size=3000)
RATINGS = U[0] + V[0] + U[1] * V[1] + 0.1 * NOISE


@pytest.fixture(autouse=True)
def ratings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(a=USERS, b=ITEMS, y=RATINGS)


def write(file="t.csv", **columns):
    rows = [columns, *zip(*columns.values(), strict=True)]
    Path(file).write_text("\n".join(",".join(map(str, row)) for row in rows))


def fit(**split):
    job, lines = table_job(Path("t.csv"), Path(), "y", (), None, held_out=HeldOutOptions(**split))
    return [c.get("factors", c["type"]) for c in job["task"]["columns"]], "\n".join(lines), job


@pytest.mark.parametrize("labels", [RATINGS, RATINGS > 0])
@pytest.mark.parametrize("form", ["{}", "u{}"])
def test_ids_are_factorised_but_their_attributes_stay_numbers(labels, form):
    write(a=map(form.format, USERS), b=ITEMS, age=USERS % 50, y=labels)
    types, text, _ = fit()
    assert types == [16, 16, "number"]
    assert "b is read as a category" in text


@pytest.mark.parametrize("labels", [np.sin(USERS / 3) + ITEMS / 9 + NOISE, NOISE])
def test_quantities_stay_numbers_despite_names_and_duplicates(labels):
    write(userId=USERS.repeat(2), b=ITEMS.repeat(2), c=V[1].repeat(2), y=labels.repeat(2))
    assert fit()[0] == ["number"] * 3


def test_a_value_that_held_out_groups_never_share_stays_a_number():
    write(a=USERS, size=7 * USERS, b=ITEMS, y=RATINGS)
    assert fit(group="a")[0] == ["number", "category"]


def test_ids_that_do_not_fit_into_the_job_are_hashed(monkeypatch):
    monkeypatch.setattr(table_fitting, "MAX_ID_BYTES", 1200)
    spec = parse_job({"name": "t", **fit()[2]}).task
    assert [bool(column.buckets) for column in spec.inputs] == [True, False]
    inputs = read_datasets(spec, ".")[0].tensors[0]
    assert len(inputs[:, 0].unique()) > 90
    assert build_model(spec, ".")(inputs).isfinite().all()


def test_a_federated_job_lists_no_ids():
    with pytest.raises(JobError, match="send their IDs"):
        parse_job(
            {"name": "t", **fit()[2], "federation": {"guests": ["a", "b"]}, "until": {"rounds": 1}}
        )
    coterie("init t.csv --label y --set federation.guests=[a,b] --set until={'rounds':1}")
    assert [column.kind for column in load_job("t.yaml").task.inputs] == ["number"] * 2


@pytest.mark.slow
def test_tastes_are_learned_and_unknown_users_are_average():
    write(a=USERS[300:], b=ITEMS[300:], y=RATINGS[300:])
    write("new.csv", a=USERS[:300], b=ITEMS[:300], y=RATINGS[:300])
    coterie("train t.csv --label y --epochs 5")
    assert json.loads(coterie("evaluate t new.csv --json").stdout)["r2"] > 0.9
    write("new.csv", a=[500, 9000], b=[1, 1])
    result = coterie("predict t new.csv")
    assert len({*result.stdout.splitlines()[1:]}) == 1
    assert "not trained on the a of 2 of 2 rows" in result.stderr


def test_a_run_that_read_ids_as_numbers_resumes(monkeypatch):
    with monkeypatch.context() as released:
        released.setattr(table_fitting, "find_ids", lambda *_: ([], []))
        coterie("train t.csv --label y --epochs 1")
    coterie("train t.yaml --epochs 2 --resume")
    write("new.csv", a=[500], b=[1])
    assert "its bins range" in coterie("predict t new.csv").stderr


def test_a_size_with_irregular_prices_stays_a_number():
    write(size=ITEMS, y=ITEMS / 12 + 2 * (ITEMS % 2))
    assert fit()[0] == ["number"]


def test_an_unknown_id_is_reported_without_factors_too():
    write(b=[*ITEMS[5:], *range(50, 55)], y=np.roll(V[0], -5))
    columns = parse_job({"name": "t", **fit()[2]}).task.inputs
    table = CsvTable(("b",), (("77",),), (2,))
    assert "not trained on" in unfamiliar_values(table, {"b": table.cells("b")}, columns)[0]
