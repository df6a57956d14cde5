"""Datasets of columns give the same samples as torch datasets."""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import default_collate

from coterie.errors import JobError
from coterie.tasks import Autoencoder, MultiTask, Prototypes
from coterie.tasks.datasets import columns
from coterie.tasks.datasets.columns import ColumnDataset, row_order_checksum, temporary_ray_client
from coterie.tasks.datasets.samples import gather, resolve_dataset
from coterie.tasks.supervised import Supervised

NUM, PART = 10, 3


def batches(order: np.ndarray[Any, Any] | None = None) -> Iterator[Mapping[str, Any]]:
    order = np.arange(NUM) if order is None else order
    x = np.random.default_rng(0).standard_normal((NUM, 4)).astype(np.float32)[order]
    for start in range(0, NUM, PART):
        part = slice(start, start + PART)
        lists = np.empty(len(x[part]), dtype=object)
        lists[:] = list(x[part])
        yield {"inputs": lists, "target": (x.argmax(1) % 2)[part], "row": order[part]}


class Table:
    """A dataset that comes in batches of columns, as ray.data's do."""

    def __init__(self, *names: str) -> None:
        self.names = names
        self.context = SimpleNamespace(execution_options=SimpleNamespace(preserve_order=False))

    def iter_batches(self, *, batch_size: int, batch_format: str) -> Iterator[Mapping[str, Any]]:
        assert self.context.execution_options.preserve_order
        assert batch_format == "numpy"
        for batch in batches():
            yield {name: batch[name] for name in self.names or batch}

    def __iter__(self) -> Any:  # theirs has one as well, for this alone
        raise TypeError("Dataset objects aren't iterable")


def test_each_row_is_found_by_its_number() -> None:
    rows = ColumnDataset.of(batches())
    assert len(rows) == NUM
    assert [int(rows[number]["row"]) for number in range(NUM)] == list(range(NUM))


@pytest.mark.parametrize("names", [("inputs",), ("inputs", "target"), ()])
def test_a_batch_equals_the_collated_samples(names: tuple[str, ...]) -> None:
    rows = resolve_dataset("train", lambda: Table(*names))
    indices = [7, 0, 7, 3]
    expected = default_collate([rows[index] for index in indices])
    found = gather(rows, indices)
    assert type(found) is type(expected)
    pairs = zip(found.values(), expected.values(), strict=True) if names == () else (
        [(found, expected)] if len(names) == 1 else zip(found, expected, strict=True)
    )  # fmt: skip
    assert all(torch.equal(a, b) for a, b in pairs)


def test_text_columns_stay_lists() -> None:
    rows = ColumnDataset.of([{"text": np.array(["a", "bb"])}, {"text": np.array(["ccc"])}])
    assert [rows[number] for number in range(3)] == ["a", "bb", "ccc"]
    assert gather(rows, [2, 0]) == ["ccc", "a"]


def test_batches_with_different_columns_are_refused() -> None:
    whole, gap = {"x": np.array([1, 2])}, {"x": np.array([np.nan])}
    with pytest.raises(JobError, match=r"The column x changes from int64 of shape \(\) to float64"):
        ColumnDataset.of([whole, gap])
    with pytest.raises(JobError, match="One batch has the columns y, but earlier ones have x"):
        ColumnDataset.of([whole, {"y": np.array([1])}])
    with pytest.raises(JobError, match=r"The `train` dataset is empty\. Check its path"):
        resolve_dataset("train", lambda: ColumnDataset.of([]))


def test_the_digest_depends_on_the_order() -> None:
    same, other = (ColumnDataset.of(batches(o)) for o in (None, np.arange(NUM)[::-1]))
    assert ColumnDataset.of(batches()).digest == same.digest != other.digest


def rows_in(order: np.ndarray[Any, Any]) -> ColumnDataset:
    return ColumnDataset.of(
        {name: batch[name] for name in ("inputs", "target")} for batch in batches(order)
    )


TASKS = {
    "supervised": lambda rows: Supervised("table", torch.nn.Linear(4, 2), rows, rows),
    "prototypes": lambda rows: Prototypes("table", torch.nn.Linear(4, 2), rows, rows),
    "autoencoder": lambda rows: Autoencoder("table", torch.nn.Linear(4, 4), rows, rows),
    "several": lambda rows: MultiTask(
        "all", torch.nn.Identity(), [Supervised("table", torch.nn.Linear(4, 2), rows, rows)]
    ),
}


@pytest.mark.parametrize("make_task", TASKS.values(), ids=TASKS)
def test_the_checksum_of_a_task_depends_on_the_order_of_its_rows(make_task: Any) -> None:
    forward, backward = np.arange(NUM), np.arange(NUM)[::-1]
    checksums = [
        row_order_checksum(make_task(functools.partial(rows_in, order)))
        for order in (forward, forward, backward)
    ]
    assert checksums[0] == checksums[1] != checksums[2]
    assert 0 not in checksums


def test_without_columns_the_checksum_is_zero() -> None:
    pairs = [(torch.ones(4), 0)]
    assert row_order_checksum(Supervised("plain", torch.nn.Linear(4, 2), pairs, pairs)) == 0


def test_a_task_learns_from_columns() -> None:
    task = Supervised(
        "table", torch.nn.Linear(4, 2), lambda: Table("inputs", "target"), [(torch.ones(4), 0)]
    )
    assert task.loss(task.build(), task.fetch([1, 5])).isfinite()


@pytest.mark.parametrize(("was_here", "leaves"), [(False, True), (True, False)])
def test_a_ray_client_disconnects_unless_it_was_connected_before(
    monkeypatch: pytest.MonkeyPatch, was_here: bool, leaves: bool
) -> None:
    state = SimpleNamespace(on=was_here)
    fake = SimpleNamespace(
        is_initialized=lambda: state.on, shutdown=lambda: setattr(state, "on", False)
    )
    monkeypatch.setitem(sys.modules, columns.RAY_MODULE, fake)
    with temporary_ray_client():
        state.on = True
    assert state.on is not leaves
