"""Batches and scores of Hugging Face's models are what the library's own Trainer makes of them."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from coterie.errors import JobError
from coterie.tasks.building.kinds import validate_task
from coterie.tasks.outputs import own_loss
from coterie.tasks.supervised import Supervised
from tests.libraries.tiny_models import (
    IGNORED,
    SGD,
    bert,
    check,
    few,
    learn_on_two,
    learn_with_trainer,
    llama,
    pad,
    texts,
    transformers,
)


def part_right(predictions: Any, labels: Any) -> float:
    """Of the tokens that have a label, wherever they come from."""
    predictions, labels = torch.as_tensor(predictions), torch.as_tensor(labels)
    return float((predictions.argmax(dim=-1) == labels)[labels != IGNORED].double().mean())


def test_many_texts_of_unequal_length_are_scored_as_by_the_trainer(tmp_path: Path) -> None:
    rows = texts(few, num=600)
    rows = rows.select(sorted(range(600), key=lambda i: len(rows[i]["input_ids"])))
    make = functools.partial(bert, "BertForTokenClassification")
    trainer = transformers.Trainer(
        make(),
        transformers.TrainingArguments(
            str(tmp_path), per_device_eval_batch_size=600, report_to="none", use_cpu=True
        ),
        data_collator=pad,
        eval_dataset=rows,
        compute_metrics=lambda found: {"right": part_right(found.predictions, found.label_ids)},
    )
    wanted = trainer.evaluate()
    task = Supervised(
        "t", make, rows, rows, loss=own_loss, collate=pad, metrics={"right": part_right}
    )
    scores = task.score(task.build())
    assert scores["right"] == pytest.approx(wanted["eval_right"])
    assert scores["test_loss"] == pytest.approx(wanted["eval_loss"], rel=1e-5)


def test_answers_that_are_spans_are_learned_and_scored(tmp_path: Path) -> None:
    rows = texts(lambda ids: 0).remove_columns("labels")
    rows = rows.map(
        lambda row: {
            "input_ids": row["input_ids"][:3],  # the loss depends on the length, padding included
            "start_positions": row["input_ids"][0] % 3,
            "end_positions": 2,
        }
    )

    def right(predictions: Any, positions: Any) -> float:
        hits = [p.argmax(dim=1) == at for p, at in zip(predictions, positions, strict=True)]
        return float(torch.stack(hits).double().mean())

    make = functools.partial(bert, "BertForQuestionAnswering", num_labels=2)
    wanted = learn_with_trainer(make(), rows, SGD, tmp_path, collate=None)
    task = Supervised("t", make, rows, rows, loss=own_loss, metrics={"right": right})
    for learned in learn_on_two(task, SGD):
        check(learned, wanted)
    model = task.build()
    outputs = model.eval()(input_ids=torch.tensor(rows["input_ids"]))
    hits = outputs.start_logits.argmax(dim=1) == torch.tensor(rows["start_positions"])
    wanted_score = (
        hits.double().mean() + (outputs.end_logits.argmax(dim=1) == 2).double().mean()
    ) / 2
    assert task.score(model)["right"] == pytest.approx(wanted_score.item())


def test_rows_are_collated_as_by_the_trainer(tmp_path: Path) -> None:
    """Lists become tensors, `label` is a name of labels, and texts are left out."""
    rows = texts(lambda ids: int(ids[0]) % 3).rename_column("labels", "label")
    rows = rows.map(lambda row: {"input_ids": row["input_ids"][:3], "text": "not for the model"})
    make = functools.partial(bert, "BertForSequenceClassification")
    wanted = learn_with_trainer(make(), rows, SGD, tmp_path, collate=None)
    for learned in learn_on_two(Supervised("t", make, rows, rows, loss=own_loss), SGD):
        check(learned, wanted)
    unequal = texts(Tensor.tolist)
    with pytest.raises(JobError, match=r"their lengths differ.*DataCollatorWithPadding"):
        validate_task(Supervised("t", llama, unequal, unequal, loss=own_loss))
