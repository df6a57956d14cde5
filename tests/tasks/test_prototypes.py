"""Episodes, loss and scores of prototypes tasks."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from coterie.combine import class_means, nearness
from coterie.config.task_specs import MultiSpec, PrototypesSpec
from coterie.errors import JobError
from coterie.tasks import IndexedTask, MultiTask, Prototypes, Supervised, from_spec, validate_task

LABELS = torch.tensor([7, 3, 9, 3, 7, 9, 3, 7, 9, 7])
INPUTS = torch.randn(10, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
PAIRS = TensorDataset(INPUTS, LABELS)


def task(**changes: Any) -> Prototypes:
    parts = {"model": nn.Linear(4, 3).double(), "train": PAIRS, "test": PAIRS, "ways": 3}
    return Prototypes(**{"name": "toy", **parts, **changes})


def test_is_a_task() -> None:
    assert isinstance(task(), IndexedTask)
    assert validate_task(task()).num_train == 10


def test_support_samples_cover_the_queries_classes_and_fill_up_the_ways() -> None:
    batch = task(shots=2).fetch([1, 0])
    inputs, (queries, support) = batch.data
    assert batch.size == 2
    assert torch.equal(inputs[:2], INPUTS[[1, 0]])
    assert queries.tolist() == [0, 1]
    assert sorted(support.tolist()) == [0, 0, 1, 1, 2, 2]
    assert set(task(ways=2).fetch([1, 0]).data[1][1].tolist()) == {0, 1}


def test_queries_are_no_support_samples_if_there_are_others() -> None:
    for _ in range(10):
        inputs, _ = task(shots=2).fetch([1]).data
        assert not (inputs[1:] == INPUTS[1]).all(1).any()


def test_the_loss_follows_the_paper() -> None:
    made = task(temperature=5.0)
    model, batch = made.build(), made.fetch([0, 1, 2, 3])
    inputs, (queries, support) = batch.data
    z = model(inputs)
    centres = [z[4:][support == c].mean(0) for c in range(3)]
    terms = []
    for feature, truth in zip(z[:4], queries.tolist(), strict=True):
        near = torch.stack([-5.0 * (feature - centre).square().mean() for centre in centres])
        terms.append(near.logsumexp(0) - near[truth])
    assert made.loss(model, batch).item() == pytest.approx(torch.stack(terms).mean().item())


def test_scores_use_the_means_of_all_training_samples() -> None:
    made = task(test=TensorDataset(INPUTS + 0.5, LABELS))
    model = made.build()
    means, _ = class_means(model(INPUTS), made.class_index_S, 3)
    logits = nearness(model(INPUTS + 0.5), means)
    scores = made.score(model)
    assert scores["accuracy"] == pytest.approx(
        float((logits.argmax(1) == made.class_index_S).double().mean())
    )
    assert scores["test_loss"] == pytest.approx(F.cross_entropy(logits, made.class_index_S).item())


def test_it_learns_to_ignore_noise() -> None:
    rng = torch.Generator().manual_seed(0)
    places = torch.arange(160) % 8
    rows = torch.cat([F.one_hot(places, 8), torch.randn(160, 16, generator=rng)], dim=1)
    made = task(
        model=nn.Linear(24, 8),
        train=TensorDataset(rows[:80], places[:80]),
        test=TensorDataset(rows[80:], places[80:]),
        ways=8,
    )
    torch.manual_seed(0)
    model = made.build()
    before = made.score(model)["accuracy"]
    optimizer = torch.optim.Adam(model.parameters(), lr=0.03)
    for _ in range(40):
        optimizer.zero_grad()
        made.loss(model, made.sample(model, rng, 16)).backward()
        optimizer.step()
    assert before < 0.5 < 0.9 < made.score(model)["accuracy"]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"ways": 1}, "toy: `ways` must be at least 2"),
        (
            {"train": TensorDataset(INPUTS[:3], LABELS[:3])},
            "training set needs at least two classes with two samples",
        ),
        (
            {"test": TensorDataset(INPUTS, LABELS + 1)},
            "Class 4 is in the test set but not in the training set",
        ),
        ({"train": INPUTS}, "This task needs labelled samples"),
        ({"temperature": 0.0}, "`shots` at least 1 and `temperature` greater than 0"),
    ],
)
def test_invalid_arguments_are_refused(changes: dict[str, Any], words: str) -> None:
    with pytest.raises(JobError, match=words):
        task(**changes)


class TestInMultiTask:
    """As a head on a shared trunk."""

    def made(self) -> MultiTask:
        torch.manual_seed(0)
        heads = [task(name=name, model=nn.Identity) for name in ("one", "two")]
        return MultiTask("all", nn.Linear(4, 3).double(), heads)

    def test_the_loss_is_weighted_by_queries(self) -> None:
        many = self.made()
        model = many.build()
        batch = many.fetch([0, 1, 2, 12, 13])
        parts = [
            many.tasks[name].judge(model.trunk(group.inputs), group.answers[name][1], "cpu")
            for group, name in zip(batch.data, many.tasks, strict=True)
        ]
        expected = 2 * (3 * parts[0] + 2 * parts[1]) / 5
        assert many.loss(model, batch).item() == pytest.approx(expected.item())

    def test_scores_are_named_after_the_task(self) -> None:
        many = self.made()
        scores = many.score(many.build())
        alone = validate_task(many.alone("one"))
        assert {"accuracy", "one/accuracy", "two/test_loss"} <= scores.keys()
        assert isinstance(alone, Prototypes)

    def test_a_job_file_can_describe_it(
        self, tmp_path: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        (tmp_path / "mine_of_prototypes.py").write_text(
            "import torch\ndef pairs():\n"
            "    return [(torch.ones(3) * i, i % 2) for i in range(6)]\n"
        )
        monkeypatch.syspath_prepend(str(tmp_path))
        spec = MultiSpec.model_validate(
            {
                "trunk": {"call": "torch.nn:Linear", "with": {"in_features": 3, "out_features": 2}},
                "train": "mine_of_prototypes:pairs",
                "test": "mine_of_prototypes:pairs",
                "tasks": {
                    "few": {"kind": "prototypes", "model": "torch.nn:Identity", "shots": 1},
                    "plain": {
                        "model": {
                            "call": "torch.nn:Linear",
                            "with": {"in_features": 2, "out_features": 2},
                        }
                    },
                },
            }
        )
        made = from_spec("both", spec, str(tmp_path))
        assert isinstance(made, MultiTask)
        assert [type(each) for each in made.tasks.values()] == [Prototypes, Supervised]
        assert spec.scores == ("accuracy", "few/accuracy")
        assert isinstance(spec.tasks["few"], PrototypesSpec)
