"""Several tasks on one trunk, compared with plain loops and single tasks."""

from __future__ import annotations

import math
from collections import namedtuple
from collections.abc import Callable
from dataclasses import make_dataclass
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import coterie
from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.engines.simulation.simulation import SimulationResult
from coterie.errors import JobError
from coterie.runs.log.audit import audit
from coterie.tasks import (
    MISSING,
    GradientConflictRule,
    MultiTask,
    NamedTask,
    Supervised,
    Table,
    validate_task,
)
from coterie.tasks.multi_task.network import (
    CrossStitch,
    CrossStitchHead,
    Experts,
    GatedHead,
    MultiTaskNet,
)
from coterie.tasks.multi_task.weighing import FixedWeights
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.sample_order import SampleOrder
from coterie.world import Device, Link, World
from tests.support.simulate import simulate

GENERATOR = torch.Generator().manual_seed(3)
NUM = 40
INPUTS = torch.randn(NUM, 5, generator=GENERATOR, dtype=torch.float64)
CLASSES = (INPUTS @ torch.randn(5, 3, generator=GENERATOR, dtype=torch.float64)).argmax(1)
REALS = INPUTS @ torch.randn(5, 1, generator=GENERATOR, dtype=torch.float64)


def trunk() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 6), nn.Tanh()).double()


def head(width: int) -> Callable[[], nn.Module]:
    return lambda: nn.Linear(6, width).double()


def accuracy(predictions: Tensor, targets: Tensor) -> float:
    return (predictions.argmax(1) == targets).double().mean().item()


def classes(data: Any, name: str = "kind") -> Supervised:
    return Supervised(name, head(3), data, data, metrics={"accuracy": accuracy})


def reals(data: Any, name: str = "real") -> Supervised:
    return Supervised(name, head(1), data, data, loss=F.mse_loss)


FEW = slice(0, 10)
OWN = [
    classes(TensorDataset(INPUTS, CLASSES)),
    reals(TensorDataset(INPUTS[FEW], REALS[FEW])),
]
HALF = torch.where(torch.arange(NUM) % 2 == 0, CLASSES, MISSING)
SOME = torch.where(torch.arange(NUM)[:, None] % 3 == 0, REALS, math.nan)
TABLE = Table(INPUTS, {"kind": HALF, "real": SOME})
SHARED = [classes(TABLE), reals(TABLE)]


def sgd(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.01, momentum=0.9)


def gradient(task: Any, indices: list[int], model: nn.Module | None = None) -> dict[str, Tensor]:
    torch.manual_seed(0)
    model = model or task.build()
    model.zero_grad()
    task.loss(model, task.fetch(indices)).backward()
    return {n: torch.zeros_like(p) if p.grad is None else p.grad for n, p in named(model)}


def named(model: nn.Module) -> list[tuple[str, nn.Parameter]]:
    return list(model.named_parameters())


def flat(found: dict[str, Tensor], prefix: str = "") -> Tensor:
    return torch.cat([g.reshape(-1) for n, g in found.items() if n.startswith(prefix)])


@pytest.mark.parametrize(
    "balance", ["equal", GradientConflictRule("mean")], ids=["equal", "reconciled"]
)
def test_a_single_task_equals_supervised_training_exactly(balance: Any) -> None:
    multi = MultiTask("one", trunk, [OWN[0]], balance)
    learners = [ModelLearner(LearnerSetup(task, sgd)) for task in (multi, multi.alone("kind"))]
    for start in range(0, 40, 7):
        indices = list(range(start, min(start + 7, 40)))
        losses = [learner.step(indices) for learner in learners]
        assert losses[0] == losses[1]
    assert torch.equal(learners[0].vector(), learners[1].vector())
    scores = [learner.score() for learner in learners]
    assert scores[0].items() >= scores[1].items()
    assert scores[0]["kind/accuracy"] == scores[1]["accuracy"]


def plain_loss(model: MultiTaskNet, batch: list[int], weights: tuple[float, float]) -> Tensor:
    """Σ λᵢLᵢ written out; samples from 40 on are two passes over the second task."""
    first = [i for i in batch if i < NUM]
    second = [(i - NUM) % 10 for i in batch if i >= NUM]
    loss = torch.zeros((), dtype=torch.float64)
    for x, y, name, weight, of in (
        (INPUTS[first], CLASSES[first], "kind", weights[0], NUM),
        (INPUTS[second], REALS[second], "real", weights[1], 20),
    ):
        if len(x):
            judge = F.cross_entropy if name == "kind" else F.mse_loss
            task_loss = judge(model.heads[name](model.trunk(x)), y, reduction="sum")
            loss = loss + weight * task_loss / of * (NUM + 20) / len(batch)
    return loss


def played(multi: MultiTask, strategy: str) -> SimulationResult:
    """Three epochs on three unequal agents, in virtual time."""
    pace = {"a": 0.008, "b": 0.012, "c": 0.02}
    links = tuple(Link(x, y, 1e-5, 1e9) for x, y in ("ab", "ac", "bc"))
    world = World(
        tuple(Device(n, 0.01, s, 10**6) for n, s in pace.items()), links, 8, multi.num_train
    )
    ref = CallableRef(call="m:x")
    job = Job(
        name="s",
        task=TaskSpec(model=ref, train=ref, test=ref),
        optimizer=ref,
        batch=8,
        until={"epochs": 3.0},
        strategy=strategy,
    )
    with torch.random.fork_rng(devices=[]):
        return simulate(job, LearnerSetup(multi, sgd), world)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ['chain(Only("trunk.*"), Reduce())', "local-sgd(2)"])
@pytest.mark.parametrize(
    ("tasks", "balance"), [(OWN, "upgrad"), (SHARED, "uncertainty"), (OWN, "famo")]
)
def test_every_strategy_uses_every_sample_once(
    tasks: list[Supervised], balance: str, strategy: str
) -> None:
    multi = MultiTask("two", trunk, tasks, balance)
    found = played(multi, strategy)
    books = audit([{"kind": "run", "num_train": multi.num_train}, *found.events])
    assert books.is_exact, books
    weights = [worker.learner.weights() for worker in found.workers.values()]
    shared = [name for name, _ in named(multi.build())]
    for name in shared:
        alike = all(torch.equal(weights[0][name], other[name]) for other in weights[1:])
        assert alike == (name.startswith("trunk.") or "Only" not in strategy), name


def test_three_unequal_agents_equal_the_plain_loop() -> None:
    """Although shares and tasks have unequal sizes."""
    weights = (0.3, 1.7)
    multi = MultiTask("two", trunk, OWN, {"kind": weights[0], "real": weights[1]})
    found = played(multi, "chain(Reduce())")
    with torch.random.fork_rng(devices=[]):
        learner = ModelLearner(LearnerSetup(multi, sgd))
    model = learner.model
    assert isinstance(model, MultiTaskNet)
    for epoch in range(3):
        order = [int(i) for i in SampleOrder(NUM + 20, 0).order(epoch)]
        for start in range(0, NUM + 20, 8):
            for parameter in model.parameters():
                parameter.grad = torch.zeros_like(parameter)  # momentum goes on without samples
            plain_loss(model, order[start : start + 8], weights).backward()  # type: ignore
            learner.optimizer.step()
    vectors = [worker.learner.vector() for worker in found.workers.values()]
    assert len(vectors) == 3
    for vector_N in vectors:
        torch.testing.assert_close(vector_N, learner.vector(), rtol=0, atol=1e-12)


@pytest.mark.parametrize("tasks", [OWN, SHARED], ids=["own data", "one table"])
def test_reconciling_by_the_mean_equals_the_plain_sum(tasks: list[Supervised]) -> None:
    indices = [0, 3, 5, 6, 9, 30]
    plain = gradient(MultiTask("sum", trunk, tasks), indices)
    lawful = gradient(MultiTask("sum", trunk, tasks, GradientConflictRule("mean")), indices)
    torch.testing.assert_close(flat(lawful), flat(plain), rtol=0, atol=1e-14)


@pytest.mark.parametrize("balance", ["equal", "pcgrad"])
def test_missing_answers_equal_missing_samples(balance: str) -> None:
    """A table with gaps has the gradient of two complete datasets."""
    even, third = list(range(0, NUM, 2)), list(range(0, NUM, 3))
    own = [
        classes(TensorDataset(INPUTS[even], CLASSES[even])),
        reals(TensorDataset(INPUTS[third], REALS[third])),
    ]
    table = MultiTask("t", trunk, SHARED, balance)
    separate = MultiTask("t", trunk, own, balance)
    assert (table.num_train, separate.num_train) == (NUM, len(even) + len(third))
    left = gradient(table, list(range(table.num_train)))
    right = gradient(separate, list(range(separate.num_train)))
    torch.testing.assert_close(flat(left), flat(right), rtol=0, atol=1e-14)


def test_a_batch_without_answers_has_no_gradient() -> None:
    for balance in ("equal", "uncertainty", "famo", "upgrad"):
        multi = MultiTask("t", trunk, SHARED, balance)
        model = multi.build()
        found = gradient(multi, [1, 5], model)  # odd, and no multiples of three
        rest = flat(found, "trunk"), flat(found, "heads")
        assert [float(part.abs().sum()) for part in rest] == [0.0, 0.0], balance


def test_only_trunk_gradients_are_reconciled() -> None:
    indices = [0, 6, 12, 18]
    multi = MultiTask("t", trunk, SHARED, "upgrad")
    found = gradient(multi, indices)
    rows = [
        gradient(MultiTask("t", trunk, SHARED, {"kind": k, "real": 1 - k + 1e-300}), indices)
        for k in (1.0, 1e-300)
    ]
    rows_N = [flat(row, "trunk") for row in rows]
    expected_N = GradientConflictRule("upgrad").combine(rows_N)
    torch.testing.assert_close(flat(found, "trunk"), expected_N, rtol=0, atol=1e-12)
    for name, row in zip(("kind", "real"), rows, strict=True):
        own = flat(found, f"heads.{name}")
        torch.testing.assert_close(own, flat(row, f"heads.{name}"), rtol=0, atol=1e-12)


def test_sharing_only_the_trunk_keeps_heads_and_uncertainty_private() -> None:
    multi = MultiTask("t", trunk, OWN, "uncertainty")
    names = [name for name, _ in named(multi.build())]
    assert {name.split(".")[0] for name in names} == {"trunk", "heads", "balance"}
    learner = ModelLearner(LearnerSetup(multi, sgd))
    trunk_names = learner.layout.select("trunk.*").names
    assert all(name.startswith("trunk.") for name in trunk_names)
    assert "balance.log_variance_M" in learner.layout.names


def test_the_state_of_a_balance_is_saved_and_restored() -> None:
    multi = MultiTask("t", trunk, OWN, "gradnorm")
    learner, other = (ModelLearner(LearnerSetup(multi, sgd)) for _ in range(2))
    for start in range(5):
        learner.step(list(range(start, 50, 5)))
    other.restore(learner.weights(), learner.private_state())
    kept = other.model.state_dict()["balance.weight_M"]
    assert torch.equal(kept, learner.model.state_dict()["balance.weight_M"])
    assert not torch.equal(kept, torch.ones(2))


def test_scores_include_each_task_and_their_means() -> None:
    multi = MultiTask("t", trunk, SHARED)
    scores = multi.score(multi.build())
    assert list(scores) == [
        "test_loss",
        "accuracy",
        "kind/accuracy",
        "kind/test_loss",
        "real/test_loss",
    ]
    mean = (scores["kind/test_loss"] + scores["real/test_loss"]) / 2
    assert scores["test_loss"] == pytest.approx(mean)


def test_a_job_file_can_describe_it() -> None:
    multi = MultiTask("t", trunk, OWN)
    assert isinstance(multi, NamedTask)
    assert validate_task(multi) is multi
    groups = multi.fetch([39, 40, 49, 0]).data
    assert [sorted(group.answers) for group in groups] == [["kind"], ["real"]]
    assert torch.equal(groups[0].inputs, INPUTS[[39, 0]])
    assert torch.equal(groups[1].answers["real"][1], REALS[[0, 9]])


def test_one_pass_of_the_trunk_serves_all_answers_of_a_table() -> None:
    passes: list[int] = []

    class Counting(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            passes.append(len(x))
            return super().forward(x)

    tasks = [
        Supervised("kind", nn.Linear(6, 3), table, table)
        for table in [Table(INPUTS.float(), {"kind": CLASSES, "again": CLASSES})]
    ]
    again = Supervised("again", nn.Linear(6, 3), tasks[0].train, tasks[0].train)
    multi = MultiTask("t", lambda: Counting(5, 6), [*tasks, again])
    multi.loss(multi.build(), multi.fetch([0, 1, 2]))
    assert passes == [3]


def experts() -> nn.Module:
    return Experts([nn.Linear(5, 6), nn.Linear(5, 6)]).double()


def stitched() -> nn.Module:
    return CrossStitch(2, [lambda: nn.Linear(5, 6), nn.Tanh]).double()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shared", "heads"),
    [
        (experts, [lambda n=n: GatedHead(5, 2, nn.Linear(6, n)).double() for n in (3, 1)]),
        (
            stitched,
            [
                lambda i=i, n=n: CrossStitchHead(i, nn.Linear(6, n)).double()
                for i, n in ((0, 3), (1, 1))
            ],
        ),
    ],
    ids=["experts", "cross-stitch"],
)
@pytest.mark.parametrize("balance", ["equal", "gradnorm", "upgrad"])
def test_other_trunks_train_with_missing_answers(
    shared: Callable[[], nn.Module], heads: list[Callable[[], nn.Module]], balance: str
) -> None:
    tasks = [
        Supervised("kind", heads[0], TABLE, TABLE),
        Supervised("real", heads[1], TABLE, TABLE, loss=F.mse_loss),
    ]
    learner = ModelLearner(LearnerSetup(MultiTask("t", shared, tasks, balance), sgd))
    before = learner.score()
    for _ in range(60):
        learner.step(list(range(NUM)))
    after = learner.score()
    assert all(after[f"{n}/test_loss"] < before[f"{n}/test_loss"] / 1.2 for n in ("kind", "real"))


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: MultiTask("t", trunk, []), r"t: There are no tasks\. Add at least one"),
        (lambda: MultiTask("t", trunk, [OWN[0], OWN[0]]), "Rename 'kind', which occurs twice"),
        (
            lambda: MultiTask("t", trunk, [classes(TABLE, "a.b")]),
            "t: Task names must be unique and must not be empty",
        ),
        (
            lambda: MultiTask("t", trunk, [classes(TABLE, "train")]),
            "t: The task name 'train' is reserved by torch",
        ),
        (
            lambda: MultiTask("t", trunk, [classes(TABLE, "sort")]),
            "The table has no targets for sort, only for kind",
        ),
        (
            lambda: MultiTask("t", trunk, OWN, {"kinds": 1.0}),
            "The balance has weights for unknown tasks: kinds",
        ),
        (
            lambda: MultiTask("t", trunk, OWN, "best"),
            r"Unknown balance 'best'\. Use one of equal, uncertainty",
        ),
        (
            lambda: MultiTask("t", lambda: 3, OWN).build(),
            r"The trunk of t must be a torch\.nn\.Module",
        ),
        (
            lambda: MultiTask(
                "t",
                trunk,
                [Supervised("p", trunk, *[OWN[0].train] * 2, predict=lambda m, d: (m(d), d))],
            ),
            "p cannot use `predict` with a shared trunk",
        ),
        (
            lambda: MultiTask("t", trunk, [Supervised("x", head(1), *[[1.0, 2.0]] * 2)]).fetch([0]),
            r"The batches of x must be \(inputs",
        ),
    ],
)
def test_invalid_combinations_are_refused(make: Callable[[], object], words: str) -> None:
    with pytest.raises(JobError, match=words):
        make()


def test_the_module_given_as_a_trunk_is_copied() -> None:
    given = trunk()
    multi = MultiTask("t", given, OWN, FixedWeights())
    assert multi.build().trunk is not given


# Owners


@pytest.mark.parametrize("balance", ["dwa", "gradnorm", "famo", "upgrad"])
def test_a_balance_that_compares_tasks_is_refused_where_they_have_owners(balance: str) -> None:
    owned = {"kind": ["a"], "real": ["b"]}
    for place in (owned, "auto"):
        with pytest.raises(
            JobError, match="compares tasks, but they are placed on different agents"
        ):
            MultiTask("two", trunk, OWN, balance, place)
    MultiTask("two", trunk, OWN, balance, {"kind": ["a"], "real": ["a"]})
    MultiTask("two", trunk, SHARED, balance, "auto")  # a table's tasks live together


def test_tasks_that_share_a_table_have_the_same_owners() -> None:
    with pytest.raises(JobError, match="kind and real share a table"):
        MultiTask("two", trunk, SHARED, place={"kind": ["a"], "real": ["b"]})
    with pytest.raises(JobError, match=r"`place` gives no agent to real\. Name at least one"):
        MultiTask("two", trunk, OWN, place={"kind": ["a"]})


def test_sources_hold_their_samples_and_heads() -> None:
    two, table = MultiTask("two", trunk, OWN), MultiTask("table", trunk, SHARED)
    assert two.source_sizes == ((("kind",), NUM), (("real",), 20))
    assert table.source_sizes == ((("kind", "real"), NUM),)
    assert [two.source_of(f"heads.{name}.weight") for name in ("kind", "real")] == [0, 1]
    assert table.source_of("heads.real.weight") == 0
    assert two.source_of("trunk.0.weight") is two.source_of("balance.log_variance_M") is None


@pytest.mark.parametrize("tasks", [OWN, SHARED])
@pytest.mark.parametrize(
    "kind",
    [dict, namedtuple("Pair", "x cache"), make_dataclass("Data", ["x", "cache"], frozen=True)],
)
def test_named_features_give_the_gradients_of_plain_ones(tasks: Any, kind: Any) -> None:
    multi = MultiTask("two", trunk, tasks)
    indices = [*range(multi.num_train)]
    model: Any = multi.build()
    expected = flat(gradient(multi, indices, model))
    model.trunk.register_forward_hook(lambda _, __, x: kind(x=x, cache=None))
    for each in model.heads.values():
        each.register_forward_pre_hook(lambda _, args: args[0]["x"] if kind is dict else args[0].x)
    assert torch.equal(flat(gradient(multi, indices, model)), expected)


@pytest.mark.parametrize("balance", ["gradnorm", "pcgrad", "nash_mtl"])
def test_heads_on_a_frozen_trunk_train_as_with_equal_weights(balance: str) -> None:
    frozen = trunk().requires_grad_(False)
    tasks = [MultiTask("two", frozen, OWN, each) for each in ("equal", balance)]
    learners = [ModelLearner(LearnerSetup(task, sgd)) for task in tasks]
    for learner in learners * 3:
        learner.step([0, 1, 40])
    torch.testing.assert_close(learners[0].vector(), learners[1].vector())


def test_oversampling_keeps_the_gradient_of_an_epoch() -> None:
    once, twice = (MultiTask("two", trunk, OWN).with_balance_version(each) for each in (1, 2))
    torch.testing.assert_close(gradient(once, [*range(50)]), gradient(twice, [*range(60)]))


@pytest.mark.slow
@pytest.mark.parametrize(("version", "steps"), [(1, 10), (None, 12)])
def test_a_resumed_run_keeps_its_epochs(tmp_path: Any, version: Any, steps: int) -> None:
    def train(version: Any, epochs: int, resume: Any = None) -> Any:
        task = MultiTask("two", trunk, OWN).with_balance_version(version)
        return coterie.train(task, sgd, 10, {"epochs": epochs}, runs=tmp_path, resume=resume)

    folder = train(version, 1).folder
    assert train(None, 2, folder).summary["steps"] == steps
    with pytest.raises(JobError, match="balance_version"):
        train(2 if version == 1 else 1, 3, folder)
