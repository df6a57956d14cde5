"""Columns of IDs, from the decision to the predictions."""

import json
from pathlib import Path

import numpy as np
import pytest

from coterie import predict
from coterie.config.job import load_job, parse_job
from coterie.config.table_spec import TableSpec
from coterie.data.features import table_fitting
from coterie.data.features.table_encoding import unfamiliar_values
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError
from coterie.launch.jobs.held_out import HeldOutOptions
from coterie.launch.jobs.table_job import table_job
from coterie.serving.http.app import ServingApp
from coterie.serving.loading.open import open_model
from coterie.tasks.building.table_task import build_model, load_table_task, read_datasets
from coterie.tasks.learning_check import check_learning
from tests.support.asgi import answer_of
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


@pytest.mark.slow
def test_a_run_that_read_ids_as_numbers_resumes(monkeypatch):
    with monkeypatch.context() as released:
        released.setattr(table_fitting, "find_ids", lambda *_: ([], []))
        coterie("train t.csv --label y --epochs 1")
    coterie("train t.yaml --epochs 2 --resume")
    write("new.csv", a=[500], b=[1])
    assert "outside the range of the training data" in coterie("predict t new.csv").stderr


def test_a_size_with_irregular_prices_stays_a_number():
    write(size=ITEMS, y=ITEMS / 12 + 2 * (ITEMS % 2))
    assert fit()[0] == ["number"]


def test_an_unknown_id_is_reported_without_factors_too():
    write(b=[*ITEMS[5:], *range(50, 55)], y=np.roll(V[0], -5))
    columns = parse_job({"name": "t", **fit()[2]}).task.inputs
    table = CsvTable(("b",), (("77",),), (2,))
    assert "not trained on" in unfamiliar_values(table, {"b": table.cells("b")}, columns)[0]


@pytest.mark.slow
@pytest.mark.parametrize("labels", [RATINGS, (RATINGS > 0) * 1])
def test_a_recommender_ranks_the_items_that_a_user_has_not_rated(labels):
    times = np.datetime64("2024-01-01") + np.arange(3000) % 400
    write(a=USERS, b=ITEMS, age=USERS % 50, genre=ITEMS % 3, t=times, y=labels)
    assert "--use recommend=b" in coterie("train t.csv --label y --epochs 1").output
    new = np.setdiff1d(ITEMS, ITEMS[USERS == 7])
    same = {"a": 7, "age": 7, "t": times[USERS == 7].max()}
    write(
        "new.csv", b=new, genre=new % 3, **{name: [each] * len(new) for name, each in same.items()}
    )
    outputs = np.array([row["output"] for row in predict("t", "new.csv")]).reshape(len(new), -1)
    scores = outputs[:, 0] if labels is RATINGS else 1 / (1 + np.exp(outputs @ [1, -1]))
    write("users.csv", A=["7.0", "7.0", 999])
    use = {"recommend": "b", "top": 40}
    rows = predict("t", "users.csv", use=use)
    own = rows[: len(new)]
    assert [row["b"] for row in own] == [str(each) for each in new[np.argsort(-scores)]]
    assert [row["y"] for row in own] == pytest.approx(sorted(scores)[::-1], abs=1e-5)
    assert [(row["a"], row["rank"]) for row in rows[len(new) :]] == [
        ("999", n + 1) for n in range(40)
    ]
    printed = coterie("predict t --use recommend=b --use top=1").stdout.splitlines()
    assert (printed[0], len(printed)) == ("a,rank,b,y", 111)
    app = ServingApp(open_model("t", use=use))
    body = {"instances": [{"a": 7}, {"a": "999"}]}
    response = answer_of(app, "POST", "/v1/models/t:predict", body).json
    assert [row["b"] for row in response["predictions"]] == [row["b"] for row in rows]
    assert "average a" in response["warnings"][0]
    with pytest.raises(JobError, match="does not read age as IDs"):
        open_model("t", use={"recommend": "age"})


def test_a_column_beyond_its_bins_stops_the_run():
    write(a=1000 + NOISE, y=RATINGS)
    task = {
        "kind": "table",
        "train": "t.csv",
        "label": "y",
        "columns": [{"name": "a", "bins": [0, 1]}],
    }
    with pytest.raises(JobError, match="All numbers of a lie beyond their `bins`"):
        check_learning(load_table_task("t", TableSpec(**task), "."))
