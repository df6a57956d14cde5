"""Hugging Face's models learn on unequal agents what the library's own Trainer teaches them."""

from __future__ import annotations

import functools
import itertools
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from torch import Tensor, nn
from torch.utils.data import DataLoader

from coterie.cluster.transport.control import messages
from coterie.scripts.user_loop.api import SingleAgent
from coterie.scripts.user_loop.batches.shared_loader import SharedLoader
from coterie.scripts.user_loop.dry_run import setup_from_script
from coterie.scripts.user_loop.loop import ScriptLoop, SharedOptimizer
from coterie.scripts.user_loop.wrappers import PreparedObjects
from coterie.tasks.outputs import own_loss
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.sample_order import SampleOrder
from tests.libraries.tiny_models import (
    ADAMW,
    BATCH,
    IGNORED,
    SGD,
    as_loaded,
    bert,
    check,
    few,
    gpt2,
    is_labelled,
    learn_on_two,
    learn_with_trainer,
    llama,
    pad,
    t5,
    texts,
)
from tests.rounds.agents.conftest import Env

CASES: dict[str, tuple[Callable[[], Any], Callable[[Tensor], Any]]] = {
    "classes": (
        functools.partial(bert, "BertForSequenceClassification"),
        lambda ids: int(ids[0]) % 3,
    ),
    "classes, some unknown": (
        functools.partial(bert, "BertForSequenceClassification"),
        lambda ids: int(ids[0]) % 3 if is_labelled(ids) else IGNORED,
    ),
    "tokens": (functools.partial(bert, "BertForTokenClassification"), few),
    "masked": (functools.partial(bert, "BertForMaskedLM"), few),
    "llama": (llama, Tensor.tolist),
    "t5": (t5, Tensor.tolist),
}
PARTLY_LABELLED = "classes, some unknown", "tokens", "masked"


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [SGD, ADAMW])
@pytest.mark.parametrize("case", CASES)
def test_agents_learn_what_the_trainer_teaches(case: str, optimizer: Any, tmp_path: Path) -> None:
    make, labels = CASES[case]
    rows = texts(labels)
    assert has_share_without_labels(rows) == (case in PARTLY_LABELLED)
    wanted = learn_with_trainer(make(), rows, optimizer, tmp_path)
    task = Supervised("t", make, rows, rows, loss=own_loss, collate=pad)
    for learned in learn_on_two(task, optimizer):
        check(learned, wanted)


def has_share_without_labels(rows: Any) -> bool:
    """Whether the second agent gets no label in some step."""
    order = SampleOrder(len(rows), 0).indices(0, [(0, len(rows))])
    shares = [order[at + 5 : at + 8] for at in range(0, len(rows), BATCH)]
    return any((pad(rows.select(share))["labels"] == IGNORED).all() for share in shares)


def loop(model: Any, optimizer: Any, loader: Any, accumulate: int = 1) -> None:
    """The ordinary loop, whose loss is a mean over the labels of each batch."""
    for batch in loader:
        (model(**batch).loss / accumulate).backward()
        optimizer.step()
        optimizer.zero_grad()


def learn_in_two_loops(
    make: Callable[[], Any], rows: Any, optimizer: Any, accumulate: int
) -> list[dict[str, Tensor]]:
    scripts = {}

    def setup(name: str) -> LearnerSetup:
        model, loader = make().train(), DataLoader(rows, BATCH // accumulate, collate_fn=pad)
        stepper = optimizer(model.parameters())
        inner = ScriptLoop(model, stepper, BATCH // accumulate, accumulate)
        shared = SharedLoader(loader, inner, inner.handoff._requests.get, "cpu")
        scripts[name] = inner, (model, SharedOptimizer(stepper, inner), shared, accumulate)
        return setup_from_script("t", PreparedObjects(model, stepper, loader), inner, seed=0)

    def run(name: str) -> None:
        inner, given = scripts[name]
        loop(*given)
        inner.drain_requests(group.sent[name].append)

    group = Env.group("a", "b", setup=setup)
    for name in scripts:
        threading.Thread(target=run, args=(name,), daemon=True).start()
    group.send(Env.membership(1, "a", "b"))
    group.send(messages.OfferEpoch(group_version=1, data_epoch=0))
    group.send(Env.block(1, 1, len(rows)))
    group.send(messages.OfferEpoch(group_version=1, data_epoch=1))
    return [worker.learner.weights() for worker in group.workers.values()]


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("case", [*CASES, "gpt2"])
def test_loops_learn_what_plain_pytorch_learns(case: str, accumulate: int) -> None:
    make, labels = CASES.get(case, (gpt2, Tensor.tolist))
    rows, plain, alone = texts(labels), make().train(), make().train()
    order = SampleOrder(len(rows), 0).indices(0, [(0, len(rows))])
    loader = functools.partial(DataLoader, rows.select(order), collate_fn=pad)
    loop(plain, SGD(plain.parameters()), loader(batch_size=BATCH))
    wanted = plain.state_dict()
    for learned in learn_in_two_loops(make, rows, SGD, accumulate):
        check(learned, wanted)
    things = alone, SGD(alone.parameters()), loader(batch_size=BATCH // accumulate)
    loop(*SingleAgent().prepare(*things, accumulate=accumulate), accumulate)
    check(alone.state_dict(), wanted)


class Classifier(nn.Module):
    """A pretrained model in a module of one's own."""

    def __init__(self, inner: nn.Module) -> None:
        super().__init__()
        self.inner, self.head = inner, nn.Linear(16, 3)

    def forward(self, labels: Tensor, **inputs: Tensor) -> Tensor:
        return self.head(self.inner(**inputs).pooler_output)


def test_pretrained_models_learn_in_the_mode_that_the_trainer_sets(tmp_path: Path) -> None:
    rows = texts(lambda ids: int(ids[0]) % 3)
    modes: list[bool] = []

    def watched(model: nn.Module) -> nn.Module:
        model.register_forward_pre_hook(
            lambda model, _: modes.append(all(part.training for part in model.modules()))
        )
        return model

    loaded = as_loaded(bert("BertForSequenceClassification"), tmp_path / "a")
    own = Classifier(as_loaded(bert("BertModel"), tmp_path / "b"))
    for model, loss in ((loaded, own_loss), (own, nn.CrossEntropyLoss())):
        task = Supervised("t", model, rows, rows, loss=loss, collate=pad)
        learner = ModelLearner(LearnerSetup(task, SGD))
        modes.clear(), watched(learner.model)
        learner.step([0, 1]), learner.score(), learner.step([2, 3])
        assert [mode for mode, _ in itertools.groupby(modes)] == [True, False, True]
    modes.clear()
    learn_with_trainer(watched(loaded), rows, SGD, tmp_path)
    assert modes == [True] * 3


def test_what_its_user_froze_stays_in_evaluation_mode(tmp_path: Path) -> None:
    inner = as_loaded(bert("BertModel"), tmp_path).requires_grad_(False)
    rows = texts(lambda ids: int(ids[0]) % 3)
    model = Supervised("t", Classifier(inner), rows, rows, collate=pad).build()
    assert model.training
    assert not model.get_submodule("inner").training
