"""Datasets that are built on common libraries get worker processes, and keep their batches."""

import sys

import numpy as np
import pytest
from torch.utils.data import default_collate

from coterie.tasks.inputs.processes.packing import is_same
from coterie.tasks.inputs.processes.process_workers import Declined
from coterie.tasks.inputs.workers import read_samples, workers_for

datasets = pytest.importorskip("datasets", reason="nox -s libraries installs it")
pandas = pytest.importorskip("pandas", reason="nox -s libraries installs it")
transformers = pytest.importorskip("transformers", reason="nox -s libraries installs it")
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux forks workers.")

BATCHES = [[n, n + 1] for n in range(0, 12, 2)]


class Rows:
    def __init__(self):
        self.table = pandas.DataFrame({"text": ["a"] * 20_000, "label": np.arange(20_000)})

    def __getitem__(self, index):
        return self.table.iloc[index]["text"], self.table["label"][index]


def started(dataset, collate=default_collate):
    workers = workers_for(dataset, collate, 2, 10.0)
    return workers, [workers.submit(batch) for batch in BATCHES]


def arrow_rows():
    return datasets.Dataset.from_dict({"x": [*range(12)]}).with_format("torch"), default_collate


def texts():
    from tokenizers import Tokenizer, models

    words = Tokenizer(models.WordLevel({"a": 0, "b": 1}, "a"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="a")
    return list("ab" * 6), lambda samples: tokenizer(samples, padding=True, return_tensors="pt")


@pytest.mark.parametrize("build", [arrow_rows, texts, lambda: (Rows(), default_collate)])
def test_workers_deliver_the_same_batches(build):
    dataset, collate = build()
    expected = [collate(read_samples(dataset, batch)) for batch in BATCHES]
    workers, pending = started(dataset, collate)
    assert is_same([each.result() for each in pending], expected)
    assert workers.num_delivered > 0
    workers.close()


@pytest.mark.parametrize(("column", "value"), [("label", -1), ("text", "b")])
def test_a_changed_cell_discards_the_batches_in_flight(column, value):
    workers, pending = started(rows := Rows())
    pending[0].result()
    rows.table.loc[10_000, column] = value
    with pytest.raises(Declined):
        pending[1].result()
    workers.close()
