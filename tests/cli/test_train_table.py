"""From a table to predictions, with the commands that a user types."""

import contextlib
import csv
import gzip
import json
import shutil
import sys
from pathlib import Path

import numpy as np
import openpyxl
import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config.job import load_job
from coterie.config.table_spec import TableSpec
from coterie.errors import JobError
from coterie.serving.http.app import ServingApp
from coterie.serving.http.response import Refusal
from coterie.serving.inputs.input_forms import read_files
from coterie.serving.loading.open import open_model
from coterie.tasks.building.kinds import from_spec
from coterie.tasks.datasets.columns import row_order_checksum
from tests.support.asgi import answer_of
from tests.support.commands import coterie, respond
from tests.support.grpc_calls import translate
from tests.support.served_run import make_run

NEW = [{"job": "Nurse", "age": None, "id": 7}, {"job": "clerk", "age": "50", "id": 8}]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tables")
    rows = [(20 + n % 41, ("clerk", "nurse", "?")[n % 3]) for n in range(120)]
    lines = [f"{a},{j},{'high' if j == 'nurse' else 'low'},{5e5 + 1000 * a}" for a, j in rows]
    (folder / "people.csv").write_text("\n".join(["age,job,income,wealth", *lines]))
    with contextlib.chdir(folder):
        coterie("train people.csv --label Income --ignore wealth --epochs 8")
    return folder


@pytest.fixture
def folder(trained, monkeypatch):
    monkeypatch.chdir(trained)
    return trained


def test_workbooks_and_compressed_parts_stand_in_for_the_file(folder):
    header, *lines = Path("people.csv").read_text().splitlines()
    for number, part in enumerate((lines[:50], lines[50:])):
        Path(f"part{number}.csv.gz").write_bytes(gzip.compress("\n".join([header, *part]).encode()))
    book = openpyxl.Workbook()
    for line in ("People", header, *lines):
        book.active.append([int(cell) if cell.isdigit() else cell for cell in line.split(",")])
    book.save("book.xlsx")

    def results(data):
        rows = csv.DictReader(coterie(f"predict people {data} --id wealth").stdout.splitlines())
        return [row | {"file": ""} for row in rows], coterie(f"evaluate people {data}").stdout

    expected = results("people.csv")
    for data in ("book.xlsx#Sheet", "part?.csv.gz", "part0.csv.gz part1.csv.gz"):
        assert results(data) == expected
    coterie("init part0.csv.gz part1.csv.gz --label income --ignore wealth")
    task = load_job("part0.yaml").task
    assert task.train == ["part0.csv.gz", "part1.csv.gz"]
    assert task.columns == load_job("people.yaml").task.columns


def test_files_and_requests_give_the_same_predictions(folder):
    Path("new.csv").write_text("id;Job;age\n7;Nurse;\n8;clerk;50\n9;pilot;3\n")
    result = coterie("predict people new.csv")
    predictions = [row["prediction"] for row in csv.DictReader(result.stdout.splitlines())]
    assert predictions[:2] == ["high", "low"]
    assert "'pilot', first in line 4" in result.stderr
    model = open_model("people")
    assert not model.batching.obstacle
    Path("new.json").write_text(json.dumps(NEW))
    expected = model.predict(read_files([Path("new.csv")], model)[0])["output"][:2]
    for found in (
        model.predict(read_files([Path("new.json")], model)[0])["output"],
        respond(model, instances=NEW),
        respond(model, instances=[[None, "nurse"], [50, "clerk"]]),
        respond(model, inputs={"age": [None, 50], "job": ["nurse", "clerk"]}),
    ):
        np.testing.assert_allclose(found, expected, atol=1e-5)


def test_the_name_of_a_job_means_its_newest_run_and_a_path_its_folder(folder, tmp_path):
    for name in ("people", "people-2", "people-10"):
        shutil.copytree(folder / "runs" / "people", tmp_path / name)
    assert not coterie(f"predict {tmp_path / 'people'} --runs {tmp_path}").stderr
    assert f"Using {tmp_path / 'people-10'}," in coterie(f"predict people --runs {tmp_path}").stderr
    assert "could mean" in coterie(f"runs rm people --runs {tmp_path}", 2).stderr
    coterie(f"runs rm {tmp_path / 'people'} people-10 --runs {tmp_path}")
    assert "people-2," in coterie(f"evaluate people people.csv --runs {tmp_path}").stderr


def test_responses_name_the_class_and_warn_about_unknown_categories(folder):
    def post(path, **body):
        return answer_of(ServingApp(open_model("people")), "POST", path, body).json

    v1, v2 = "/v1/models/people:predict", "/v2/models/people/infer"
    response = post(v1, instances=NEW)
    assert [row["prediction"] for row in response["predictions"]] == ["high", "low"]
    assert "warnings" not in response
    response = post(v1, inputs={"age": [30, 30], "job": ["nurse", "nures"]})
    assert response["outputs"]["prediction"][0] == "high"
    assert "'nures', first in record 2" in response["warnings"][0]
    age = {"name": "age", "datatype": "FP64", "shape": [1], "data": [30]}
    job = {"name": "job", "datatype": "BYTES", "shape": [1], "data": ["nures"]}
    assert "'nures'" in post(v2, inputs=[age, job])["parameters"]["warnings"]


def test_predict_over_grpc_returns_the_outputs_of_the_signature(folder):
    app = ServingApp(open_model("people"))
    shape = {"dim": [{"size": 2}]}
    age = {"dtype": "DT_DOUBLE", "tensor_shape": shape, "fp64": [30]}
    job = {"dtype": "DT_STRING", "tensor_shape": shape, "bytes": [b"nurse", b"clerk"]}
    spec = {"name": "people"}
    outputs = translate(app, "Predict", model_spec=spec, inputs={"age": age, "job": job}).outputs
    assert outputs["prediction"].bytes == [b"high", b"low"]
    assert all(0.5 < each <= 1 for each in outputs["probability"].fp64)
    signatures = translate(app, "GetModelMetadata", model_spec=spec).metadata["signature_def"]
    assert set(outputs) == set(signatures.value.signature_def["serving_default"].outputs)


def test_a_holdout_beside_a_test_file_is_refused(folder):
    task = {**load_job("people.yaml").task.model_dump(by_alias=True), "test": "people.csv"}
    assert TableSpec(**task).test == "people.csv"
    with pytest.raises((JobError, ValueError), match="Remove `holdout` or `test`"):
        TableSpec(**{**task, "holdout": 0.5})


def test_wrong_records_are_refused(folder):
    model = open_model("people")
    for record, error in (
        ({"age": 3}, "no field job in record 2"),
        ({"age": "old", "job": ""}, "'old' in record 2, column age"),
        ({"age": [3], "job": ""}, "age in record 2 holds"),
    ):
        with pytest.raises(Refusal, match=error):
            respond(model, instances=[NEW[0], record])
    with pytest.raises(JobError, match="differ in length"):
        model.predict({"age": np.zeros(2), "job": np.array(["clerk"], object)})


def test_regression_predicts_in_the_unit_of_the_label(folder):
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import csv, parquet

    parquet.write_table(csv.read_csv("people.csv"), "wealth.parquet")
    coterie("train wealth.parquet --label wealth --epochs 20")
    parquet.write_table(pyarrow.table({"age": [25, 55], "job": [None] * 2}), "new.parquet")
    assert "no column income" in coterie("predict wealth new.parquet", 2).stderr
    records = [{"age": age, "job": "clerk", "income": "low"} for age in (25, 55)]
    found = respond(open_model("wealth"), instances=records)
    np.testing.assert_allclose(found, [[525_000], [555_000]], atol=5000)


def test_an_edited_job_file_is_kept(folder):
    words = [
        *["train", "people.csv", "--label", "income", "--name", "mine"],
        "--set",
        "until={steps: 1}",
    ]
    for _ in range(2):
        assert CliRunner().invoke(app, words).exit_code == 0
    assert not Path("mine-2.yaml").exists()
    Path("mine.yaml").write_text("# edited")
    assert "mine-2.yaml" in CliRunner().invoke(app, words).stdout
    assert Path("mine.yaml").read_text() == "# edited"


def test_init_names_a_module_although_a_folder_has_its_name(folder):
    (folder / "mnist").mkdir()
    coterie("init --task mnist")
    assert "mnist:model" in (folder / "job.yaml").read_text()


def test_init_writes_a_job_that_finds_its_table(folder):
    Path("jobs").mkdir()
    coterie("init jobs/a.yaml --task people.csv --label income")
    job = load_job("jobs/a.yaml")
    assert Path(job.root, job.task.train).samefile("people.csv")
    assert not Path("people").exists()


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("train people.csv", "Its columns are age, job, income, wealth"),
        ("train people.csv --label incom", "no column incom"),
        ("train people.csv --label income --resume", "from its job file"),
        ("train people.csv --label job --objective regression", "'clerk' in line 2"),
        ("train people.xls", "as CSV, Parquet or .xlsx"),
        ("train people.yaml --label income", "only to tables"),
        ("init people.csv --label income", "already exists"),
        ("init --task people.csv", "--label"),
        ("predict people people.csv --use columns=[a]", "cannot be changed"),
    ],
)
def test_mistakes_are_explained(folder, command, error):
    assert error in coterie(command, 2).stderr


@pytest.mark.slow
def test_a_text_that_is_longer_than_the_training_texts_is_read_to_its_end(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lines = [
        f"order {n} has arrived and it is {['good', 'bad'][n % 2]},{'ab'[n % 2]}"
        for n in range(200)
    ]
    Path("a.csv").write_text("\n".join(["text,topic", *lines]))
    coterie("train a.csv --label topic --epochs 8")
    start = " ".join(f"w{n}" for n in range(100))
    Path("new.csv").write_text(f"text\n{start} good\n{start} bad\n")
    coterie("predict a new.csv --out found.csv")
    first, second = Path("found.csv").read_text().splitlines()[1:]
    assert first != second


def test_text_cells_reach_a_transform_and_numbers_stay_tensors(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    run = make_run(tmp_path / "runs")
    (tmp_path / "cell_transforms.py").write_text(
        "import torch\ndef encode(row):\n    if torch.is_tensor(row): return -row\n"
        "    return torch.tensor([row['age'] or 0.0, float(row['job'] == 'clerk')])"
    )
    model = open_model(run, use={"columns": ["age", "job"], "transform": "cell_transforms:encode"})
    assert respond(model, instances=NEW).tolist() == [[0, 0], [100, 2]]
    assert respond(model, instances=[{"job": 1, "age": 2}]).tolist() == [[-4, -2]]
    (path := tmp_path / "new.csv").write_text("job,age\nclerk,3\n")
    assert model.predict(read_files([path], model)[0])["output"].tolist() == [[6, 2]]
    path.write_text("job,age\n1,3\n1,x\n")
    with pytest.raises(JobError, match="'x' in line 3, column age"):
        read_files([path], model)


def test_a_number_that_is_clipped_gets_a_warning(folder):
    Path("old.csv").write_text("age,job\n500,clerk\n")
    assert "age has 500 in line 2" in coterie("predict people old.csv").stderr
    app, body = ServingApp(open_model("people")), {"instances": [[30, "clerk"], [500, "clerk"]]}
    response = answer_of(app, "POST", "/v1/models/people:predict", body).json
    assert "age has 500 in record 2" in response["warnings"][0]


def test_agents_can_tell_that_their_copies_of_a_table_differ(folder, tmp_path):
    def checksum(lines, end="\n"):
        (tmp_path / "people.csv").write_text(end.join(lines))
        return row_order_checksum(from_spec("x", load_job("people.yaml").task, str(tmp_path)))

    header, *rows = Path("people.csv").read_text().splitlines()
    assert checksum([header, *rows]) == checksum([header, *rows], "\r\n")
    assert checksum([header, *rows]) != checksum([header, *sorted(rows)])


def test_all_columns_are_offered_as_the_label(folder):
    Path("wide.csv").write_text(",".join("abcdefghijklmn") + "\n" + ",".join("1" * 14))
    assert "l, m, n." in coterie("train wide.csv", 2).stderr


def test_a_run_resumes_on_reordered_rows(folder, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(folder, tmp_path / "copy"))
    resume = "train people.yaml --resume-from runs/people --epochs"
    assert "differ" not in coterie(f"{resume} 9").output
    header, *rows = Path("people.csv").read_text().splitlines()
    Path("people.csv").write_text("\n".join([header, *sorted(rows)]))
    assert "differ" not in coterie(f"{resume} 10").output


def test_predict_gives_the_probability_of_every_class(folder):
    command = "predict people people.csv --probabilities"
    row = next(csv.DictReader(coterie(command).stdout.splitlines()))
    assert row[f"probability_{row['prediction']}"] == row["probability"]
    found = json.loads(coterie(f"{command} --json").stdout)["answers"][0]["probabilities"]
    assert sum(found.values()) == pytest.approx(1)
    assert found == pytest.approx(
        {c: float(row[f"probability_{c}"]) for c in ("high", "low")}, 1e-5
    )
