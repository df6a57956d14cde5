"""Prepared objects look like the originals, and what agents cannot share is refused."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    TensorDataset,
)

from coterie.errors import JobError
from coterie.scripts.user_loop.api import SingleAgent
from coterie.scripts.user_loop.batches.prefetch import fetch_batch
from coterie.scripts.user_loop.batches.shared_loader import SharedLoader
from coterie.scripts.user_loop.loop import ScriptLoop, SharedOptimizer
from coterie.scripts.user_loop.thread_handoff import EpochRequest
from coterie.scripts.user_loop.wrappers import PreparedObjects
from coterie.tasks.datasets.passes import Streamed as Numbered
from coterie.tasks.datasets.passes import Transformed

PAIRS = TensorDataset(torch.eye(6), torch.arange(6))


class Streamed(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(3))


class Columns:
    """As a Hugging Face dataset: numbered rows that are mappings, many at a time by column."""

    def __len__(self) -> int:
        return 6

    def __getitem__(self, index: int) -> dict[str, Any]:
        return {"x": torch.eye(6)[index], "label": index}

    def __getitems__(self, indices: list[int]) -> list[dict[str, Any]]:
        return [self[index] for index in indices]


def things(data: Any = PAIRS, **loading: Any) -> tuple[nn.Module, Any, DataLoader[Any]]:
    model = nn.Linear(6, 6)
    given = {"batch_size": 2, **loading}
    return model, torch.optim.SGD(model.parameters(), lr=1.0), DataLoader(data, **given)


def looped() -> tuple[ScriptLoop, torch.optim.Optimizer]:
    model, optimizer, _ = things()
    return ScriptLoop(model, optimizer, batch_size=2), optimizer


@pytest.mark.parametrize(
    ("loader", "words"),
    [
        (DataLoader(TensorDataset(torch.ones(0))), "dataset is empty"),
        (DataLoader(Numbered(Streamed()), shuffle=True), "A stream cannot be shuffled"),
        (DataLoader(Streamed(), batch_size=None), "batch_size or a batch_sampler"),
        (DataLoader(PAIRS, batch_size=None), "batch_size or a batch_sampler"),
    ],
)
def test_data_that_agents_cannot_share_is_refused(loader: Any, words: str) -> None:
    model, optimizer, _ = things()
    with pytest.raises(JobError, match=words):
        PreparedObjects(model, optimizer, loader).validated()


@pytest.mark.parametrize("extra", [torch.ones(1), DataLoader(PAIRS)])
def test_two_loaders_and_other_objects_are_refused(extra: Any) -> None:
    with pytest.raises(JobError, match=r"takes models, their optimizers, .* got Linear, SGD"):
        PreparedObjects.of((*things(), extra))


@pytest.mark.slow
def test_a_compiled_model_has_the_parameters_of_the_one_it_was_made_of() -> None:
    model, optimizer, loader = things()
    assert PreparedObjects(torch.compile(model), optimizer, loader).uncompiled_model is model  # type: ignore[arg-type]


def test_rows_of_columns_are_collated_as_the_loader_does() -> None:
    batch = fetch_batch(DataLoader(Columns(), batch_size=2), [3, 1])  # type: ignore[arg-type]
    assert batch["label"].tolist() == [3, 1]
    assert batch["x"].shape == (2, 6)


def test_a_shared_loader_has_the_length_and_attributes_of_the_original() -> None:
    loop, _ = looped()
    loader = things(batch_size=4)[2]
    shares = SharedLoader(loader, loop, lambda: EpochRequest(0), "cpu")
    assert len(shares) == 2
    assert shares.dataset is PAIRS


def test_an_epoch_learned_by_others_has_one_batch_that_does_not_count() -> None:
    model = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6))
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    loop = ScriptLoop(model, sgd, batch_size=2)
    before = {name: value.clone() for name, value in model.state_dict().items()}
    sizes = []
    for x, y in SharedLoader(things(batch_size=3)[2], loop, lambda: EpochRequest(4), "cpu"):
        sizes.append(len(x))
        nn.functional.cross_entropy(model(x), y).backward()
        SharedOptimizer(sgd, loop).step()
    assert sizes == [2]
    assert all(torch.equal(value, before[name]) for name, value in model.state_dict().items())
    assert all(parameter.grad is None for parameter in model.parameters())


def test_a_prepared_optimizer_looks_like_the_original() -> None:
    loop, optimizer = looped()
    stepper = SharedOptimizer(optimizer, loop)
    StepLR(stepper, 1, 0.5).step()
    assert optimizer.param_groups[0]["lr"] == 0.5
    assert stepper.param_groups is optimizer.param_groups
    state = stepper.state_dict()
    state["param_groups"][0]["lr"] = 0.25
    stepper.load_state_dict(state)
    assert optimizer.param_groups[0]["lr"] == stepper.param_groups[0]["lr"] == 0.25
    called = []
    stepper.register_step_pre_hook(lambda *_: called.append(1))
    optimizer.step()
    assert called == [1]


def test_a_stream_is_shared_by_sample_numbers() -> None:
    model, optimizer, _ = things()
    streamed = PreparedObjects(model, optimizer, DataLoader(Streamed(), batch_size=2)).validated()
    loop, _ = looped()
    shares = SharedLoader(streamed.loader, loop, lambda: EpochRequest(0), "cpu", streamed.samples)
    assert len(shares) == 2
    assert fetch_batch(streamed.loader, [2, 3 + 0], streamed.samples).tolist() == [2, 0]


def test_alone_a_dataset_that_differs_by_epoch_is_told_the_epoch() -> None:
    noisy = Transformed(torch.zeros(4, 1), lambda value: value + torch.rand(1))
    loader = SingleAgent().prepare(*things()[:2], DataLoader(noisy, batch_size=4))[2]
    (first,), (second,) = loader, loader
    assert not torch.equal(first, second)
    assert torch.equal(first, torch.stack([noisy[i - 4] for i in range(4)]))  # of the pass before
