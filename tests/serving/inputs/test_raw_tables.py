import json

import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Subset, TensorDataset

import coterie
from coterie.config.guest_data import GuestDataFile
from coterie.config.job import dump_job
from coterie.errors import JobError
from coterie.federation.data_files import read_table
from coterie.federation.external_client import ExternalClient
from coterie.federation.own_data import OwnData
from coterie.federation.owner import OwnerAgent
from coterie.serving.inputs.raw_tables import federated_task, transformed
from coterie.serving.loading.open import open_model
from coterie.serving.outputs.predictions import predict_test_samples
from coterie.tasks.supervised import Supervised
from tests.support.federations import small_job

SCALED = [[1.0, 2.0], [3.0, 4.0]]


def table(path):
    return read_table(path, ["a", "b"], "label", ["no", "yes"])


def scale(row):
    return row / 10


def model():
    return nn.Linear(2, 2)


def rows(dataset):
    return [dataset[index][0].tolist() for index in range(len(dataset))]


@pytest.fixture
def path(tmp_path):
    (tmp_path / "t.csv").write_text("a,b,label\n10,20,no\n30,40,yes\n")
    return str(tmp_path / "t.csv")


def task_section(path):
    data = {"call": f"{__name__}:table", "with": {"path": path}}
    use = {"transform": f"{__name__}:scale", "columns": ["a", "b"]}
    return {"model": f"{__name__}:model", "train": data, "test": data, "use": use}


def test_parts_of_a_table_are_transformed_and_the_table_is_unchanged(path):
    raw = table(path)
    parts = ConcatDataset([Subset(raw, [0]), TensorDataset(*raw[1:])])
    assert rows(transformed(parts, scale)) == rows(transformed(raw, scale)) == SCALED
    assert rows(raw) == [[10, 20], [30, 40]]


def test_nothing_is_transformed_twice(path):
    in_place, replaced = table(path), table(path)
    in_place.tensors[0].div_(10)
    replaced.tensors = scale(replaced.tensors[0]), replaced.tensors[1]
    for dataset in (in_place, replaced, transformed(table(path), scale)):
        assert rows(transformed(dataset, scale)) == SCALED


def test_the_owner_and_guests_see_the_same_rows(path):
    section = task_section(path)
    job = small_job({"guests": 1, "rule": "fltrust", "trusted": section["test"]}, task=section)
    owner = OwnerAgent(job, federated_task(job))
    assert rows(owner.task.test) == rows(owner.task.train) == rows(owner._trusted.train) == SCALED
    for source in (path, section["test"]):
        own = OwnData(GuestDataFile(train=source, test=source), owner.terms(), job)
        assert rows(own.load()[0]) == SCALED


def test_a_flower_client_transforms_its_tables(path, tmp_path):
    job = {"name": "c", "task": task_section(path), "optimizer": "torch.optim:SGD", "batch": 2}
    (tmp_path / "job.yaml").write_text(json.dumps(job))
    assert rows(ExternalClient(tmp_path / "job.yaml")._task.train) == SCALED


def test_a_simulation_trains_and_scores_on_transformed_tables(path, tmp_path):
    def federate(data, **options):
        task, sgd = Supervised("t", model, data, data, **options), torch.optim.SGD
        return coterie.federate(task, sgd, 2, {"rounds": 2}, {"ann": data}, runs=tmp_path, show=len)

    found = federate(table(path), use={"transform": lambda row: row / 10, "columns": ["a", "b"]})
    expected = federate(TensorDataset(torch.tensor(SCALED), torch.tensor([0, 1])))
    torch.testing.assert_close(found.weights(), expected.weights())
    assert found.summary["metrics"] == expected.summary["metrics"]


def test_predict_transforms_the_test_table_of_a_federated_run(path, tmp_path):
    job = small_job({"guests": 1}, task=task_section(path))
    task, sgd = Supervised("t", model, table(path), table(path)), torch.optim.SGD
    folder = coterie.federate(task, sgd, 2, {"rounds": 1}, 1, runs=tmp_path, show=len).folder
    (folder / "job.yaml").write_text(dump_job(job))
    found = predict_test_samples(open_model(folder, device="cpu"), str(folder), tmp_path)
    expected = coterie.load(folder, device="cpu")(torch.tensor(SCALED)).softmax(1).amax(1)
    assert [each["probability"] for each in found] == pytest.approx(expected.tolist(), abs=1e-4)


def test_predict_asks_for_a_file_if_the_test_data_had_no_name(path, tmp_path):
    task, sgd = Supervised("t", model, table(path), table(path)), torch.optim.SGD
    folder = coterie.federate(task, sgd, 2, {"rounds": 1}, 1, runs=tmp_path, show=len).folder
    with pytest.raises(JobError, match="a file with samples"):
        next(predict_test_samples(open_model(folder, device="cpu"), str(folder), tmp_path))
