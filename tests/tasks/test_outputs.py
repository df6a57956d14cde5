"""Models with named inputs and outputs, such as those of Hugging Face."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.tasks.building.kinds import validate_task
from coterie.tasks.outputs import own_loss
from coterie.tasks.supervised import Supervised


class Answer(OrderedDict[str, Any]):
    """Like a ModelOutput: a mapping whose values are also attributes."""

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


class Named(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(3, 2)

    def forward(self, x: Tensor, labels: Tensor | None = None) -> Answer:
        logits = self.inner(x)
        cache = object()
        if labels is None:
            return Answer(logits=logits, cache=cache)
        return Answer(loss=2 * F.cross_entropy(logits, labels), logits=logits, cache=cache)


ROWS = [{"x": torch.randn(3), "labels": torch.tensor(i % 2)} for i in range(6)]


def accuracy(predictions: Tensor, targets: Tensor) -> float:
    return (predictions.argmax(dim=1) == targets).double().mean().item()


def task(**changes: Any) -> Supervised:
    return Supervised("named", Named, ROWS, ROWS, metrics={"accuracy": accuracy}, **changes)


def test_the_models_own_loss_is_minimised_and_its_logits_scored() -> None:
    one = validate_task(task(loss=own_loss))
    model = one.build()
    batch = one.fetch([0, 1, 2])
    assert torch.equal(one.loss(model, batch), model(**batch.data).loss)
    scores = one.score(model)
    assert scores["accuracy"] in {i / 6 for i in range(7)}
    assert not one.is_pipeline_safe


def test_other_losses_receive_the_logits() -> None:
    one = task()
    model = one.build()
    batch = one.fetch([0, 1, 2])
    wanted = F.cross_entropy(model(batch.data["x"]).logits, batch.data["labels"])
    assert torch.equal(one.loss(model, batch), wanted)


def test_missing_losses_and_labels_are_refused() -> None:
    with pytest.raises(
        JobError, match="The model returned an object of type Tensor without a loss"
    ):
        own_loss(torch.ones(1), None)
    rows = [{"x": row["x"]} for row in ROWS]
    with pytest.raises(JobError, match=r"The batch has no 'labels', only 'x'\. Rename the column"):
        validate_task(Supervised("named", Named, rows, rows))
