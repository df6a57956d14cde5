"""Commands and requests of earlier releases work with the jobs that are written today."""

import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.output import find_run
from coterie.config import former_jobs
from coterie.config.column_spec import ColumnSpec
from coterie.config.job import dump_job, load_job
from coterie.errors import JobError
from coterie.serving.http.open_inference import OpenInference
from coterie.serving.http.response import Refusal
from coterie.serving.inputs.preprocessing import encode_columns
from coterie.serving.loading.source import Source

IDS = {"name": "user", "type": "category", "categories": ["007", "4711"], "factors": 4}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    former_jobs._warn_once.cache_clear()


def write_run(name, number="", data=""):
    task = {"kind": "table", "train": data or f"{name}.csv", "label": "y", "classes": ["a", "b"]}
    job = {"name": name, "optimizer": "torch.optim:SGD", "batch": 8, "until": {"steps": 1}}
    (folder := Path("runs", name + number)).mkdir(parents=True)
    (folder / "events.jsonl").touch()
    for path in (folder / "job.yaml", Path(f"{name}.yaml")):
        path.write_text(json.dumps(job | {"task": task | {"columns": [IDS]}}))
    return folder


@pytest.mark.parametrize(("name", "former"), [("房价", "model"), ("données", "donn-es")])
def test_a_job_is_found_by_its_former_name(name, former, capsys):
    first, second = write_run(name), write_run(name, "-2")
    assert Source.find(former).path == Source.find(f"runs/{former}").path == first
    assert capsys.readouterr().err.count(f"is now called {first}") == 1
    assert find_run(f"{former}-2", Path("runs")) == second
    assert load_job(f"{former}.yaml").name == name


def test_a_former_name_is_not_guessed():
    write_run("实验", data="prices.csv")
    with pytest.raises(JobError, match="neither a run"):
        Source.find("model")
    write_run("房价")
    write_run("销量")
    write_run("房价", "-2")
    for name in ("model", "model-2"):
        with pytest.raises(JobError, match="neither a run"):
            Source.find(name)


def test_a_former_name_neither_deletes_nor_hides_a_run():
    folder = write_run("房价")
    assert CliRunner().invoke(app, ["runs", "rm", "model"]).exit_code == 2
    assert (folder / "job.yaml").exists()
    assert write_run("model") == Source.find("model").path


def test_a_job_with_factors_is_federated_without_its_ids(capsys):
    write_run("ratings")
    assert load_job("ratings.yaml").task.columns[0].factors == 4
    job = load_job("ratings.yaml", ["federation.guests=2", "until={rounds: 1}", "root=/"])
    assert "4711" not in dump_job(job)
    assert job.task.columns[0].num_buckets
    assert "'user' are hashed" in capsys.readouterr().err


@pytest.mark.parametrize("keys", [IDS, {"name": "user", "type": "category"}])
def test_a_category_may_be_sent_as_a_number(keys):
    preprocessing = encode_columns([ColumnSpec(**keys)])
    described = {"name": "m", "version": "1", "outputs": (), "class_names": ()}
    model = SimpleNamespace(inputs=preprocessing.inputs, preprocessing=preprocessing, **described)

    def encoded(datatype, binary=b"", **given):
        tensor = {"name": "user", "datatype": datatype, "shape": [2], **given}
        text = json.dumps({"inputs": [tensor]}).encode()
        _, arrays = OpenInference(model).read(text + binary, b"%d" % len(text))
        return preprocessing.prepare(arrays).tolist()

    expected = encoded("BYTES", data=["4711", "007"])
    assert encoded("FP64", data=[4711, 7]) == encoded("INT64", data=[4711, 7]) == expected
    missing = encoded("FP64", np.array([7, np.nan]).tobytes(), parameters={"binary_data_size": 16})
    assert missing == encoded("BYTES", data=["007", ""])
    with pytest.raises(Refusal, match="rounded"):
        encoded("FP64", data=[7, 2**53 + 1])
