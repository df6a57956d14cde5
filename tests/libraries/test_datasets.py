"""Streams of Hugging Face's datasets: each sample once in a pass, whoever reads them."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

import coterie
from coterie.scripts.user_loop.api import SingleAgent
from coterie.tasks.datasets.passes import Streamed, as_map_style

datasets = pytest.importorskip("datasets", reason="nox -s libraries installs it")

NUM = 64
INPUTS = torch.randn(NUM, 4, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS.argmax(dim=1)
SGD = functools.partial(optim.SGD, lr=0.1)


def stream() -> Any:
    rows = {"x": INPUTS.tolist(), "labels": LABELS.tolist(), "number": list(range(NUM))}
    whole = datasets.Dataset.from_dict(rows).to_iterable_dataset(num_shards=4)
    return whole.shuffle(seed=0, buffer_size=8).with_format("torch")


def test_a_stream_has_each_sample_once_in_a_pass_and_another_order_in_the_next() -> None:
    samples = as_map_style("train", stream())
    assert len(samples) == NUM
    passes = [[int(samples[NUM * at + i]["number"]) for i in range(NUM)] for at in range(2)]
    assert passes[0] != passes[1]
    assert sorted(passes[0]) == sorted(passes[1]) == list(range(NUM))


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        stream,
        lambda: Streamed(stream()),
        lambda: Streamed(stream().repeat(None), num_samples=NUM),
    ],
)
def test_workers_of_a_script_that_runs_alone_repeat_nothing(make: Any) -> None:
    model = nn.Linear(4, 4)
    loader = DataLoader(make(), batch_size=8, num_workers=2, persistent_workers=True)
    _, _, loader = SingleAgent().prepare(model, SGD(model.parameters()), loader)
    passes = [[int(i) for batch in loader for i in batch["number"]] for _ in range(2)]
    assert passes[0] != passes[1]
    assert sorted(passes[0]) == sorted(passes[1]) == list(range(NUM))


def test_a_stream_is_learned(tmp_path: Path) -> None:
    def predict(model: nn.Module, data: Any) -> Any:
        inputs, labels = (data["x"], data["labels"]) if isinstance(data, dict) else data
        return model(inputs), labels

    make, test = functools.partial(nn.Linear, 4, 4), TensorDataset(INPUTS, LABELS)
    task = coterie.Supervised("stream", make, stream, test, predict=predict)
    given: dict[str, Any] = {"runs": tmp_path, "show": lambda event: None}
    result = coterie.train(task, SGD, 10, {"epochs": 2}, **given)
    assert result.summary["steps"] == 14
