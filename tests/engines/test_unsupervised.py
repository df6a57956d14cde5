"""Unsupervised tasks are distributed, cut into stages, resumed and audited like others."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from coterie.config.job import load_job
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.errors import JobError
from coterie.launch.train import train
from coterie.leases import Lease
from coterie.runs.log.audit import audit
from coterie.tasks import Autoencoder, Clusters, Contrastive, from_spec
from coterie.tasks.unsupervised.clusters import GaussianMixture, KMeans, PerCentre
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.sample_order import SampleOrder
from tests.engines.conftest import BATCH, INPUTS, NUM_TRAIN, job, world
from tests.support.refusals import refusal

WIDE = INPUTS.double()
Task = Autoencoder | Clusters | Contrastive


def rows() -> Tensor:
    return INPUTS


def wide_rows() -> Tensor:
    return WIDE


def chain() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3), nn.Tanh(), nn.Linear(3, 4))


def wide_chain() -> nn.Module:
    return chain().double()


def adam(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.Adam(parameters, lr=0.02)


def clusters(kind: Any, samples: Callable[[], Tensor] = rows) -> Clusters:
    return Clusters("clusters", functools.partial(kind, num=3), samples, samples)


AUTOENCODER = Autoencoder("auto", wide_chain, wide_rows, wide_rows)
CONTRASTIVE = Contrastive("views", chain, rows, rows, group=4)


def played(
    task: Task,
    optimizer: Callable[..., torch.optim.Optimizer],
    strategy: str,
    faults: Sequence[Fault] = (),
) -> tuple[list[dict[str, Any]], list[Tensor]]:
    """Two epochs of three unequal devices: the events and the final states."""
    with torch.random.fork_rng(devices=[]):
        simulation = Simulation(
            job(strategy, 2.0),
            LearnerSetup(task, optimizer),
            world(),
            faults,  # type: ignore[arg-type]
        )
        outcome = simulation.run(limit_s=60.0)
    assert [event for event in outcome.events if event["kind"] == "error"] == []
    members = simulation.coordinator.run.membership.group.members
    return outcome.events, [outcome.workers[name].global_params() for name in members]


def is_each_sample_learned_once(events: list[dict[str, Any]]) -> bool:
    return audit([{"kind": "run", "num_train": NUM_TRAIN}, *events]).is_exact


def plain(task: Task, optimizer: Callable[..., torch.optim.Optimizer]) -> Tensor:
    """The same two epochs as a plain torch loop."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = task.build()
    stepping, stream = optimizer(list(model.parameters())), SampleOrder(NUM_TRAIN, seed=0)
    for data_epoch in range(2):
        for start in range(0, NUM_TRAIN, BATCH):
            lease = Lease(((start, min(start + BATCH, NUM_TRAIN)),), BATCH)
            (indices,) = stream.batches(data_epoch, lease)
            stepping.zero_grad()
            if isinstance(task, Autoencoder):
                loss = nn.functional.mse_loss(model(WIDE[indices]), WIDE[indices])
            else:
                loss = model.energy(WIDE[indices]).mean()  # type: ignore[operator]
            loss.backward()
            stepping.step()
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


@pytest.mark.parametrize(
    ("task", "optimizer"),
    [
        (AUTOENCODER, adam),
        (clusters(KMeans, wide_rows), PerCentre),
        (clusters(GaussianMixture, wide_rows), adam),
    ],
    ids=["autoencoder", "k-means", "mixture"],
)
def test_three_unequal_members_learn_what_a_plain_loop_learns(task: Task, optimizer: Any) -> None:
    events, agreed = played(task, optimizer, "all-reduce")
    shares = next(e["chosen"]["shares"] for e in events if e["kind"] == "decision")
    assert len(set(shares.values())) == 3
    for vector_N in agreed:
        assert (vector_N - plain(task, optimizer)).abs().max() < 1e-12
    assert is_each_sample_learned_once(events)


@pytest.mark.parametrize(
    ("task", "optimizer", "strategy"),
    [
        (clusters(KMeans), PerCentre, "all-reduce-int8"),
        (clusters(KMeans), PerCentre, "local-sgd(4)"),
        (CONTRASTIVE, adam, "all-reduce-int8"),
        (CONTRASTIVE, adam, "diloco(4)"),
    ],
)
def test_a_death_loses_no_sample_with_any_strategy(
    task: Task, optimizer: Any, strategy: str
) -> None:
    events, agreed = played(task, optimizer, strategy, [Fault("b", 1.0)])
    assert [e["member"] for e in events if e["kind"] == "agent" and e["state"] == "lost"] == ["b"]
    assert all(vector_N.isfinite().all() for vector_N in agreed)
    assert is_each_sample_learned_once(events)


def test_an_autoencoder_in_a_pipeline_equals_the_plain_one() -> None:
    cut = "chain(Every(1), Pipeline(('2', '4')), Reduce(), Outer(1.0))"
    sgd = functools.partial(torch.optim.SGD, lr=0.1)
    events, in_stages = played(AUTOENCODER, sgd, cut)
    _, whole = played(AUTOENCODER, sgd, "all-reduce")
    for vector_N in in_stages:
        assert (vector_N - whole[0]).abs().max() < 1e-12
    assert is_each_sample_learned_once(events)


def test_clusters_are_refused_in_a_pipeline() -> None:
    learner = ModelLearner(LearnerSetup(clusters(KMeans), PerCentre))
    with pytest.raises(JobError, match=refusal("pipeline/loss") + ".*Clusters"):
        learner.criterion  # noqa: B018


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "optimizer"),
    [
        (Autoencoder("auto", chain, rows, rows, anomalies=rows), adam),
        (clusters(KMeans), PerCentre),
        (CONTRASTIVE, adam),
    ],
    ids=["autoencoder", "k-means", "contrastive"],
)
def test_a_run_has_a_job_file_and_resumes_exactly(
    task: Task, optimizer: Any, tmp_path: Path
) -> None:
    def run(folder: str, steps: int, **options: Any) -> Any:
        where = {"runs": tmp_path / folder, "show": lambda event: None, **options}
        return train(task, optimizer, BATCH, {"steps": steps}, **where)  # type: ignore[arg-type]

    first, whole = run("parts", 5), run("whole", 9)
    then = run("parts", 9, resume=first.folder)
    assert then.summary["metrics"] == whole.summary["metrics"]
    written = load_job(whole.folder / "job.yaml")
    made = from_spec("again", written.task, str(Path(__file__).parents[2]))
    assert type(made) is type(task)
    assert made.score(made.build()).keys() == whole.summary["metrics"].keys()
