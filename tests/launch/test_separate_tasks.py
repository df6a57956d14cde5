"""Separate tasks in one process: knowledge updates, placement, faults and related tasks."""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.config.job import Job, parse_job
from coterie.engines.simulation.faults import Fault
from coterie.launch.in_process.separate_tasks import ComputeCost, train_separate_tasks
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.log.audit import audit
from coterie.runs.recorder import RunRecorder
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from tests.support.separate_faults import FaultyEngine

STEP_S = 0.1
NAMES = ("ann", "bob", "eve")


def net(width: int = 6, num_inputs: int = 4) -> nn.Module:
    return nn.Sequential(nn.Linear(num_inputs, width), nn.Tanh(), nn.Linear(width, 2))


def samples(seed: int, num: int = 40, flip: bool = False) -> TensorDataset:
    inputs = torch.randn(num, 4, generator=torch.Generator().manual_seed(seed))
    answers = (inputs.sum(1) > 0).long()
    return TensorDataset(inputs, 1 - answers if flip else answers)


def accuracy(predictions: torch.Tensor, targets: torch.Tensor) -> float:
    return (predictions.argmax(1) == targets).double().mean().item()


def setup(name: str, train: TensorDataset, model: Callable[[], nn.Module] = net) -> LearnerSetup:
    task = Supervised(name, model, train, samples(99, 60), metrics={"accuracy": accuracy})
    return LearnerSetup(task, functools.partial(torch.optim.Adam, lr=0.01))


def job(tasks: Sequence[str] = NAMES, **changes: Any) -> Job:
    stub = {"model": "m:net", "train": "m:train", "test": "m:test", "metrics": {"accuracy": "m:a"}}
    stub |= {"classes": ["no", "yes"]}
    spec = {name: {**stub, **changes.pop(name, {})} for name in tasks}
    log: dict[str, Any] = {
        "name": "apart",
        "task": {"kind": "separate", "tasks": spec},
        "optimizer": "torch.optim:Adam",
        "batch": 8,
        "until": {"steps": 60},
        "checkpoint_every_s": 1.0,
        "agents": 2,
        **changes,
    }
    return parse_job(log)


def knowledge(**changes: Any) -> dict[str, Any]:
    return {"knowledge": {"every": 5, "acceptance": "open", **changes}}


class LoggedEvents:
    """The events of a run, by kind."""

    def __init__(self) -> None:
        self.events: list[dict[str, Any]] = []
        self.checkpoints: list[Any] = []

    def __call__(self, outbox: Any) -> None:
        self.events += [{"kind": kind, **fields} for kind, fields in outbox.events]
        self.checkpoints += outbox.checkpoints

    def of(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in self.events if event["kind"] == kind]


def cost(agent: str, batches: Sequence[int]) -> float:
    return STEP_S * len(batches)


class Run:
    """A run in virtual time, from start to end."""

    def __init__(
        self,
        what: Job,
        setups: Mapping[str, LearnerSetup] | None = None,
        agents: Sequence[str] = ("one", "two"),
        faults: Sequence[Fault] = (),
        resume: ResumeState | None = None,
        costs: ComputeCost = cost,
    ) -> None:
        self.log = LoggedEvents()
        setups = setups or {n: setup(n, samples(i)) for i, n in enumerate(NAMES)}
        self.points = self.log.checkpoints
        self.together = FaultyEngine(what, agents, self.log, setups, costs, resume, faults)
        self.school = self.together.run()

    @property
    def steps(self) -> dict[str, int]:
        return {name: r.num_steps for name, r in self.school.run.learners.items()}

    @property
    def files(self) -> Mapping[str, bytes]:
        return dict(self.points[-1].files)


def test_all_tasks_finish_and_all_agents_are_used() -> None:
    run = Run(job())
    assert run.steps == dict.fromkeys(NAMES, 60)
    homes = run.log.of("homes")[0]["homes"]
    assert set(homes.values()) == {"one", "two"}
    assert run.school.run.summary().fields()["accuracy"] > 0.8
    assert set(run.files) == {
        f"{name}/{file}.safetensors" for name in NAMES for file in ("model", "state")
    }


@pytest.mark.slow
def test_tasks_of_a_killed_agent_continue_on_another_with_the_same_result() -> None:
    calm, disturbed = Run(job()), Run(job(), faults=[Fault("one", 3.27)])
    moved = disturbed.log.of("rehomed")
    assert moved
    assert all(event["to"] == "two" and event["from_steps"] > 0 for event in moved)
    assert disturbed.steps == dict.fromkeys(NAMES, 60)
    assert (
        disturbed.files == calm.files
    )  # parameters, optimizer, draws, place in the data: to the bit


def test_every_learner_is_audited_whatever_failed() -> None:
    faults = [Fault("one", 2.0, 0.5), Fault("", 2.8, recover_after_s=0.5, kind="coordinator")]
    run = Run(job(**knowledge()), faults=faults)
    audited = audit([*run.log.events, {"kind": "summary", **run.school.run.summary().fields()}])
    assert [learner.learner for learner in audited.learner_audits] == list(NAMES)
    assert all(learner.num_epochs > 5 for learner in audited.learner_audits)
    assert audited.is_exact


def test_a_restarted_agent_gets_tasks_again() -> None:
    fault = Fault("one", 2.0, recover_after_s=0.5)
    run = Run(job(until={"steps": 100}), faults=[fault])
    last = run.log.of("homes")[-1]
    assert "one" in last["homes"].values()
    assert run.steps == dict.fromkeys(NAMES, 100)


@pytest.mark.slow
def test_a_new_coordinator_restores_the_state_of_the_old_one() -> None:
    calm = Run(job())
    fault = Fault("", 2.3, recover_after_s=1.0, kind="coordinator")
    run = Run(job(), faults=[fault])
    assert run.files == calm.files
    moved = [[event["pupil"] for event in each.log.of("rehomed")] for each in (calm, run)]
    assert moved[0] == moved[1]


@pytest.mark.slow
def test_an_agent_that_dies_while_there_is_no_coordinator_is_replaced() -> None:
    calm = Run(job())
    away = Fault("", 3.0, recover_after_s=1.0, kind="coordinator")
    run = Run(job(), faults=[away, Fault("two", 3.5)])
    assert run.steps == dict.fromkeys(NAMES, 60)
    assert run.files == calm.files


def test_training_continues_while_the_store_is_unavailable() -> None:
    run = Run(job(**knowledge()), faults=[Fault("", 1.0, recover_after_s=2.0, kind="store")])
    assert run.steps == dict.fromkeys(NAMES, 60)
    cut = {event["pupil"] for event in run.log.of("board_failed")}
    assert cut == set(NAMES)
    last = max(event["num_steps"] for event in run.log.of("board_failed"))
    assert any(event["num_steps"] > last for event in run.log.of("lesson_taken"))


def test_every_update_is_logged_with_its_bytes() -> None:
    run = Run(job(**knowledge()))
    summary = run.school.run.summary().fields()
    assert summary["lessons_taken"] == len(run.log.of("lesson_taken")) > 0
    board = run.together.update_store
    assert sum(summary["published_bytes"].values()) == board.written_bytes


def test_a_codec_makes_updates_smaller() -> None:
    wide = {name: setup(name, samples(i), lambda: net(200)) for i, name in enumerate(NAMES)}
    plain = (
        Run(job(until={"steps": 20}, **knowledge()), wide)
        .school.run.summary()
        .fields()["published_bytes"]
    )
    packed = Run(job(until={"steps": 20}, **knowledge(codec="int8")), wide)
    small = packed.school.run.summary().fields()
    assert 0 < small["published_bytes"]["parameters"] < plain["parameters"] / 2
    assert small["lessons_taken"] > 0


def test_updates_stay_within_the_groups_of_the_job() -> None:
    run = Run(job(**knowledge(groups=[["ann", "bob"]])))
    pairs = {(event["teacher"], event["pupil"]) for event in run.log.of("lesson_taken")}
    assert pairs == {("ann", "bob"), ("bob", "ann")}


@pytest.mark.slow
def test_related_tasks_are_found_and_unrelated_ones_left_out() -> None:
    setups = {
        "ann": setup("ann", samples(1, 100)),
        "bob": setup("bob", samples(2, 100)),
        "eve": setup("eve", samples(3, 100, flip=True)),  # what is yes to others is no to it
    }
    run = Run(job(until={"steps": 150}, **knowledge(groups="auto", after=60)), setups)
    [groups] = run.log.of("groups")
    assert groups["groups"] == (("ann", "bob"),)
    taught = {event["teacher"] for event in run.log.of("lesson_taken")}
    assert taught == {"ann", "bob"}


@pytest.mark.slow
def test_related_tasks_are_moved_once() -> None:
    opposed = {"ann": False, "bob": True, "cid": False, "dan": True}
    setups = {
        name: setup(name, samples(seed, 100, flip))
        for seed, (name, flip) in enumerate(opposed.items())
    }
    what = job(tuple(opposed), until={"steps": 200}, **knowledge(groups="auto", after=60))
    run = Run(what, setups)
    begun, *_, last = run.log.of("homes")
    assert begun["homes"]["ann"] != begun["homes"]["cid"]  # as it happens: nobody is known
    assert last["homes"]["ann"] == last["homes"]["cid"] != last["homes"]["bob"]
    assert "ann shares an agent with cid; bob shares an agent with dan" in last["text"]
    assert len(run.log.of("rehomed")) == 2
    assert run.steps == dict.fromkeys(opposed, 200)


@pytest.mark.slow
@pytest.mark.parametrize("related_groups", ["bob", "cid"])
def test_after_a_death_a_task_is_placed_beside_related_ones(related_groups: str) -> None:
    names = ("ann", "bob", "cid")
    setups = {name: setup(name, samples(seed)) for seed, name in enumerate(names)}
    what, agents = (
        job(names, **knowledge(groups=[["ann", related_groups]])),
        ("one", "two", "three"),
    )
    held = Run(what, setups, agents).log.of("homes")[0]["homes"]
    run = Run(what, setups, agents, [Fault(held["ann"], 2.0)])
    moved = run.log.of("rehomed")[0]
    assert (moved["pupil"], moved["to"]) == ("ann", held[related_groups])
    assert f"ann shares an agent with {related_groups}" in run.log.of("homes")[1]["text"]
    assert run.steps == dict.fromkeys(names, 60)


def test_the_acceptance_test_holds_out_samples_and_rejects_harmful_updates() -> None:
    setups = {
        "ann": setup("ann", samples(1, 100)),
        "eve": setup("eve", samples(3, 100, flip=True)),
    }
    sharing = knowledge(acceptance="held-out", share="all", after=40)
    run = Run(job(("ann", "eve"), until={"steps": 80}, **sharing), setups)
    assert {event["reason"][:16] for event in run.log.of("lesson_refused")} >= {"held-out utility"}
    assert run.school.run.summary().fields()["lessons_refused"] > 0


def test_models_of_other_shapes_reject_parameters_and_continue() -> None:
    setups = {"ann": setup("ann", samples(1)), "bob": setup("bob", samples(2), lambda: net(9))}
    run = Run(job(("ann", "bob"), **knowledge()), setups)
    refused = run.log.of("lesson_refused")
    assert refused
    assert all("The parameters of" in event["reason"] for event in refused[:2])
    assert run.steps == {"ann": 60, "bob": 60}


def test_models_of_other_widths_share_prototypes() -> None:
    setups = {"ann": setup("ann", samples(1)), "bob": setup("bob", samples(2), lambda: net(9))}
    run = Run(job(("ann", "bob"), **knowledge(method="prototypes")), setups)
    assert run.log.of("lesson_taken")
    assert set(run.school.run.summary().fields()["published_bytes"]) == {"prototypes"}


def test_a_task_that_diverges_is_reported_and_the_others_continue() -> None:
    broken = samples(1)
    broken.tensors[0][3] = float("nan")
    setups = {name: setup(name, samples(i)) for i, name in enumerate(("bob", "eve"))}
    run = Run(job(**knowledge()), {"ann": setup("ann", broken), **setups})
    warnings = [event["text"] for event in run.log.of("warning")]
    assert any("ann" in text and "The loss is nan" in text for text in warnings)
    assert (run.steps["bob"], run.steps["eve"]) == (60, 60)


def odd(**changes: Any) -> Mapping[str, LearnerSetup]:
    """Setups of `NAMES` in which ann's task differs."""
    about = {"train": samples(0), "test": samples(9), "metrics": {"accuracy": accuracy}, **changes}
    task = Supervised(
        "ann", about.pop("model", net), about.pop("train"), about.pop("test"), **about
    )
    ann = LearnerSetup(task, functools.partial(torch.optim.Adam, lr=0.01))
    return {"ann": ann, **{name: setup(name, samples(i)) for i, name in enumerate(("bob", "eve"))}}


def late(predictions: torch.Tensor, targets: torch.Tensor, seen: list[int] = []) -> float:  # noqa: B006
    seen.append(1)
    if len(seen) > 1:
        raise ValueError("the metric broke")
    return 0.5


@pytest.mark.parametrize(
    ("changes", "until"),
    [
        ({"test": TensorDataset(torch.zeros(9, 3), torch.zeros(9).long())}, {"steps": 60}),
        ({"metrics": {"late": late}}, {"minutes": 0.1}),  # at the very end
    ],
)
def test_a_task_whose_metric_fails_ends_alone_and_is_not_moved(
    changes: dict[str, Any], until: dict[str, float]
) -> None:
    run = Run(job(until=until), odd(**changes))
    [log] = run.log.of("warning")
    assert log["text"].startswith("ann on ")
    assert "its evaluation failed: " in log["text"]
    assert not [event for event in run.log.of("rehomed") if event["pupil"] == "ann"]
    assert min(run.steps["bob"], run.steps["eve"]) >= 30
    assert not run.school.run.failure


class UnusedHead(nn.Module):
    """Its last layer with weights does not contribute to the output."""

    def __init__(self) -> None:
        super().__init__()
        self.net, self.spare = net(), nn.Linear(2, 2)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        log: torch.Tensor = self.net(inputs)
        return log


REGRESSION = TensorDataset(samples(0).tensors[0], samples(0).tensors[0].sum(1, keepdim=True))
THREE = TensorDataset(samples(0).tensors[0], torch.arange(40) % 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (
            {
                "model": lambda: nn.Sequential(net(), nn.Linear(2, 1)),
                "train": REGRESSION,
                "test": REGRESSION,
                "loss": nn.functional.mse_loss,
                "metrics": {},
            },
            "class indices below 2, but they are torch.float32 of shape (40, 1)",
        ),
        (
            {"model": lambda: nn.Sequential(net(), nn.Linear(2, 3)), "train": THREE, "test": THREE},
            "below 2, but they are torch.int64 of shape (40,), from 0 to 2",
        ),
        ({"model": UnusedHead}, "The model of ann never calls its head, spare"),
    ],
)
def test_a_task_that_cannot_use_a_transfer_method_continues_without_it(
    changes: dict[str, Any], reason: str
) -> None:
    run = Run(job(**knowledge(method=["parameters", "prototypes"])), odd(**changes))
    assert run.steps == dict.fromkeys(NAMES, 60)
    assert not run.log.of("warning")
    refused = run.log.of("lesson_refused")
    assert any(e["teacher"] == e["pupil"] == "ann" and reason in e["reason"] for e in refused)
    assert {e["pupil"] for e in run.log.of("lesson_taken")} >= {"bob", "eve"}


@pytest.mark.slow
def test_related_tasks_are_found_without_ended_tasks_or_ones_without_classes() -> None:
    nan = TensorDataset(samples(0).tensors[0] * math.nan, samples(0).tensors[1])
    what = job(until={"steps": 100}, **knowledge(groups="auto", after=60))
    numbers = {"train": REGRESSION, "test": REGRESSION, "metrics": {}}
    numbers |= {"loss": lambda log, wanted: nn.functional.mse_loss(log[:, :1], wanted)}
    for changes in ({"train": nan}, numbers):
        run = Run(what, odd(**changes), agents=("one",))
        [groups] = run.log.of("groups")
        assert groups["groups"] == (("bob", "eve"),)
        assert {e["pupil"] for e in run.log.of("lesson_taken")} == {"bob", "eve"}
        assert "ann" in run.log.of("warning")[0]["text"]


def classes(num: int, seed: int) -> TensorDataset:
    """Samples with classes by the sum of their inputs."""
    inputs = torch.randn(100, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(inputs, inputs.sum(1).argsort().argsort() * num // 100)


@pytest.mark.slow
def test_related_tasks_are_found_among_different_models() -> None:
    def setups(width: int, num: int) -> dict[str, LearnerSetup]:
        def wide() -> nn.Module:
            return nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, num))

        data = classes(num, 3)
        odd = Supervised("eve", wide, data, data, metrics={"accuracy": accuracy})
        own = LearnerSetup(odd, functools.partial(torch.optim.Adam, lr=0.01))
        return {"eve": own, "ann": setup("ann", classes(2, 1)), "bob": setup("bob", classes(2, 2))}

    until = {"steps": 150}
    for width, num, method in ((9, 2, "prototypes"), (6, 3, "parameters")):
        log = {"eve": {"classes": None}} if num > 2 else {}
        what = job(until=until, **log, **knowledge(groups="auto", after=60, method=method))
        run = Run(what, setups(width, num), agents=("one",))
        [groups] = run.log.of("groups")
        assert groups["groups"] == (("ann", "bob", "eve"),)
        assert "eve" in {event["teacher"] for event in run.log.of("lesson_taken")}
        assert not run.log.of("warning")


def test_models_that_no_transfer_method_suits_are_a_warning() -> None:
    setups = {"ann": setup("ann", samples(1)), "bob": setup("bob", samples(2), lambda: net(9))}
    what = job(("ann", "bob"), until={"steps": 60}, **knowledge(groups="auto"))
    run = Run(what, setups, agents=("one",))
    [log] = run.log.of("warning")
    assert re.search("whether (ann is related to bob|bob is related to ann), because", log["text"])
    assert not run.log.of("groups")[0]["groups"]


@pytest.mark.slow
def test_a_slow_task_delays_no_other_and_still_finds_related_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coterie.separate.agents.affinity_probe.MAX_WAIT_STEPS", 30)
    monkeypatch.setattr("coterie.separate.coordinator.placement.PATIENCE_S", 1.0)

    def uneven(agent: str, batches: Sequence[int]) -> float:
        return cost(agent, batches) * (10 if agent == "slow" else 1)

    sharing = knowledge(groups="auto", max_age_s=4.0)
    setups = {name: setup(name, samples(seed, 100)) for seed, name in enumerate(NAMES)}
    what = job(until={"minutes": 0.75}, **sharing)
    run = Run(what, setups, ("one", "two", "slow"), costs=uneven)
    first, last = run.log.of("groups")
    assert (len(first["groups"][0]), len(last["groups"][0])) == (2, 3)
    [slow] = {*last["groups"][0]} - {*first["groups"][0]}
    taken = run.log.of("lesson_taken")
    assert slow in {event["pupil"] for event in taken}
    assert min(event["num_steps"] for event in taken) < 100  # the others began without it
    assert not [e for e in run.log.of("lesson_refused") if e["currency"] == "kinship"]


def test_related_tasks_are_found_without_one_that_ended_early() -> None:
    run = Run(job(until={"steps": 100}, **knowledge(groups="auto", after=60)))
    homes = run.log.of("homes")[0]["homes"]
    beside = tuple(name for name in NAMES if list(homes.values()).count(homes[name]) == 2)
    [groups] = run.log.of("groups")
    assert groups["groups"] == (beside,)  # each has half the time of the one that lives alone
    assert {e["pupil"] for e in run.log.of("lesson_taken")} == set(beside)


def few_shot(name: str, signal: slice) -> LearnerSetup:
    """A task with classes of its own, which differ only in the inputs `signal`."""
    draws = torch.Generator().manual_seed(sum(name.encode()))
    centers = torch.zeros(12, 16)
    centers[:, signal] = 1.5 * torch.randn(12, 4, generator=draws)
    labels = torch.arange(60) % 12
    train, test = (
        TensorDataset(centers[labels] + torch.randn(60, 16, generator=draws), labels)
        for _ in range(2)
    )

    def model() -> nn.Module:
        return nn.Sequential(nn.Linear(16, 16), nn.Dropout(0.1), nn.Linear(16, 12))

    task = Supervised(name, model, train, test, metrics={"accuracy": accuracy})
    return LearnerSetup(task, functools.partial(torch.optim.Adam, lr=0.01))


def few_shots() -> dict[str, LearnerSetup]:
    signals = {"ann": slice(4), "bob": slice(4), "eve": slice(12, 16)}
    return {name: few_shot(name, signal) for name, signal in signals.items()}


def test_by_default_related_classifiers_share_and_others_train_as_they_would_alone() -> None:
    until = {"steps": 30}
    run = Run(job(until=until, knowledge={}), few_shots(), ("one",))
    alone = Run(job(until=until), few_shots(), ("one",))
    assert [event["groups"] for event in run.log.of("groups")] == [(("ann", "bob"),)]
    assert {event["pupil"] for event in run.log.of("lesson_taken")} == {"ann", "bob"}
    assert run.files["eve/model.safetensors"] == alone.files["eve/model.safetensors"]
    assert run.school.run.metrics["ann/accuracy"] > alone.school.run.metrics["ann/accuracy"]
    assert not run.log.of("warning")


def test_classifiers_with_affinity_train_alone_unless_they_beat_a_linear_classifier() -> None:
    what = job(("ann", "bob"), until={"steps": 6}, knowledge={})
    with patch("coterie.separate.agents.scout_probe.linear_probe_loss") as loss:
        loss.return_value = torch.zeros(60)
        run = Run(what, few_shots(), ("one",))
    assert [event["gain"][0] < 0 for event in run.log.of("kinship")[:2]] == [True, True]
    assert [event["groups"] for event in run.log.of("groups")] == [()]


def test_only_the_scouts_of_a_listed_group_count_towards_the_gain() -> None:
    sharing = {"method": "auto", "groups": [["ann"], ["bob"]]}
    run = Run(job(("ann", "bob"), until={"steps": 6}, knowledge=sharing), few_shots(), ("one",))
    assert [event["gain"] for event in run.log.of("kinship")] == [None] * 4


def test_classifiers_share_again_after_a_lost_agent_and_after_a_resume() -> None:
    what = job(("ann", "bob"), until={"steps": 55}, knowledge={})
    first = Run(what, few_shots(), faults=[Fault("one", 2.5)])
    assert first.log.of("rehomed")
    late = {event["pupil"] for event in first.log.of("lesson_taken") if event["num_steps"] > 30}
    assert late == {"ann", "bob"}
    point = first.points[-1]
    what = job(("ann", "bob"), until={"steps": 75}, knowledge={})
    second = Run(what, few_shots(), resume=ResumeState(point.files, point.meta))
    assert {event["pupil"] for event in second.log.of("lesson_taken")} == {"ann", "bob"}
    assert not second.log.of("warning")


def test_a_checkpoint_of_another_method_continues_with_tested_updates() -> None:
    names = ("ann", "bob")
    point = Run(job(names, until={"steps": 5}, knowledge={"method": "parameters"})).points[-1]
    what = job(names, until={"steps": 30}, knowledge={})
    run = Run(what, resume=ResumeState(point.files, point.meta))
    texts = [event["text"] for event in run.log.of("warning")]
    assert len(texts) == 2
    assert all("because its checkpoint was trained with another method" in each for each in texts)
    assert run.log.of("groups")[0]["groups"] == (names,)
    assert run.school.run.summary().fields()["pupils"]["ann"]["num_train"] == 32


def test_classifiers_do_not_wait_for_a_task_that_has_no_scout() -> None:
    setups = {**few_shots(), "eve": setup("eve", samples(0, 200))}
    sharing = {"method": "auto", "share": "trunk"}
    run = Run(job(until={"steps": 12}, knowledge=sharing), setups, ("one",))
    [warning] = run.log.of("warning")
    assert warning["text"].startswith("eve: It cannot train through prototypes, because it has")
    assert "holds out 20% of its samples" in warning["text"]
    assert run.log.of("groups")[0]["groups"] == (("ann", "bob"),)


def regression(name: str, num: int = 90, sign: int = 1, offset: float = 0.0) -> LearnerSetup:
    """A task that by default has too few samples to determine its weights."""
    draws = torch.Generator().manual_seed(sum(name.encode()))
    inputs = (torch.randn(size, 80, generator=draws) for size in (num, 60))
    train, test = (TensorDataset(x, sign * x.sum(1, keepdim=True) + offset) for x in inputs)
    task = Supervised(name, lambda: nn.Linear(80, 1), train, test, nn.functional.mse_loss)
    return LearnerSetup(task, functools.partial(torch.optim.SGD, lr=0.05))


def run_regressions(steps: int, sharing: Any, after: Run | None = None, **options: Any) -> Run:
    setups = {name: regression(name) for name in NAMES} | {"eve": regression("eve", sign=-1)}
    setups |= options.pop("setups", {})
    no_metrics = {name: {"metrics": {}} for name in NAMES}
    what = job(until={"steps": steps}, batch=30, knowledge=sharing, **no_metrics)
    resume = after and ResumeState(after.points[-1].files, after.points[-1].meta)
    return Run(what, setups, resume=resume, **{"agents": ("one",), **options})


def num_trained(run: Run) -> int:
    return run.school.run.learners["ann"].to_row()["num_train"]


def test_by_default_related_tasks_average_whole_models_and_withhold_nothing() -> None:
    run = run_regressions(60, {})
    alone = run_regressions(60, None)
    assert [event["model_groups"] for event in run.log.of("groups")] == [(("ann", "bob"),)]
    assert run.files["eve/model.safetensors"] == alone.files["eve/model.safetensors"]
    assert run.school.run.metrics["ann/test_loss"] < alone.school.run.metrics["ann/test_loss"]
    assert max(event["num_steps"] for event in run.log.of("lesson_taken")) == 40
    assert num_trained(run) == 90
    assert not run.log.of("warning")


@pytest.mark.slow
def test_stale_updates_do_not_slow_down_averaged_models() -> None:
    slow = functools.partial(torch.optim.SGD, lr=0.003)
    setups = {name: LearnerSetup(regression(name, 300).task, slow) for name in NAMES}
    with patch("coterie.separate.agents.model_probe.mean_gain", return_value=(1.0, 0.1)):
        shared, alone = (run_regressions(100, each, setups=setups) for each in ({}, None))
    assert shared.school.run.metrics["test_loss"] < alone.school.run.metrics["test_loss"]


def test_correlated_tasks_train_alone_if_their_mean_predicts_worse() -> None:
    setups = {"ann": regression("ann", 300), "bob": regression("bob", 300, offset=10.0)}
    run = run_regressions(40, {}, setups=setups)
    assert run.school.run.model_affinities["ann"]["bob"][0] > 0.5
    assert [event["groups"] for event in run.log.of("groups")] == [()]


@pytest.mark.slow
def test_whole_models_are_shared_again_after_faults_and_after_a_resume() -> None:
    faults = [Fault("one", 2.5), Fault("", 4.0, recover_after_s=0.5, kind="coordinator")]
    first = run_regressions(60, {}, agents=("one", "two"), faults=faults)
    assert first.log.of("rehomed")
    for run in (first, run_regressions(115, {}, first)):
        late = {event["pupil"] for event in run.log.of("lesson_taken") if event["num_steps"] > 20}
        assert late == {"ann", "bob"}
        assert not run.log.of("warning")


def test_a_run_that_compared_no_models_resumes_as_it_began() -> None:
    former = {"method": "auto", "share": "trunk"}
    first = run_regressions(5, former)
    run = run_regressions(15, {}, first)
    assert run.files == run_regressions(15, former, first).files
    assert num_trained(run) == 72


def test_large_tasks_test_each_update_on_a_few_samples() -> None:
    run = run_regressions(30, {}, setups={name: regression(name, 2200) for name in NAMES})
    assert num_trained(run) == 2090
    assert {event["gain"] > 0 for event in run.log.of("lesson_taken")} == {True}


def test_tasks_whose_whole_models_cannot_be_compared_say_so() -> None:
    run = run_regressions(12, {}, setups={"eve": setup("eve", samples(0, 200))})
    texts = [event["text"] for event in run.log.of("warning")]
    assert texts
    assert all("eve" in text and "cannot be compared" in text for text in texts)


def run_with_slow_agent(slowdown: float, **changes: Any) -> Run:
    def uneven(agent: str, batches: Sequence[int]) -> float:
        return cost(agent, batches) * (slowdown if agent == "slow" else 1)

    return Run(job(("ann", "bob"), **changes), few_shots(), ("one", "slow"), costs=uneven)


def test_a_classifier_that_finds_related_tasks_late_continues_alone() -> None:
    run = run_with_slow_agent(13, until={"steps": 40}, knowledge={})
    [warning] = run.log.of("warning")
    assert "found after half of its training" in warning["text"]
    assert not run.log.of("lesson_taken")
    alone = Run(job(("ann", "bob"), until={"steps": 40}), few_shots())
    for name in ("ann/model.safetensors", "bob/model.safetensors"):  # its partner does so too
        assert run.files[name] == alone.files[name]


def test_a_classifier_that_ends_before_it_finds_related_tasks_says_so() -> None:
    run = run_with_slow_agent(13, until={"steps": 8}, knowledge={})
    [warning] = run.log.of("warning")
    assert "finished before its related tasks were found" in warning["text"]


@pytest.mark.slow
@pytest.mark.parametrize("until", [{"steps": 40}, {"minutes": 0.1}])
def test_a_classifier_warns_if_it_trains_through_prototypes_without_updates(until: Any) -> None:
    what = job(("ann", "bob"), until=until, knowledge={"every": 5})
    with patch("coterie.knowledge.exchange.KnowledgeExchange.teach", return_value=([], [])):
        run = Run(what, few_shots())
    texts = [event["text"] for event in run.log.of("warning")]
    assert len(texts) == 2
    assert all("worse than plain training" in text for text in texts)


def test_a_task_that_no_agent_can_train_is_left_out_with_a_warning() -> None:
    def raising() -> nn.Module:
        raise RuntimeError("the weights are missing")

    setups = {
        "ann": LearnerSetup(
            Supervised("ann", raising, samples(1), samples(9), metrics={"accuracy": accuracy}),
            torch.optim.Adam,
        ),
        "bob": setup("bob", samples(2)),
    }
    run = Run(job(("ann", "bob")), setups)
    texts = [event["text"] for event in run.log.of("warning")]
    assert any(text.startswith("No agent can train ann") for text in texts)
    assert run.steps["bob"] == 60


def test_a_run_without_a_trainable_task_fails_with_a_reason() -> None:
    broken = samples(1)
    broken.tensors[0].fill_(float("nan"))
    run = Run(job(("ann",)), {"ann": setup("ann", broken)})
    assert run.school.run.failure.startswith("No task can be trained")


@pytest.mark.slow
def test_slow_updates_are_sent_less_often_if_the_interval_is_auto() -> None:
    def dear(agent: str, batches: Sequence[int]) -> float:
        return cost(agent, batches) or STEP_S / 4  # whatever comes after each step

    until = {"steps": 200}
    given = {
        every: Run(job(until=until, **knowledge(every=every)), costs=costs)
        for every, costs in (("auto", cost), (10, dear))
    }
    num_taken = {every: len(run.log.of("lesson_taken")) for every, run in given.items()}
    assert num_taken["auto"] > 60  # what costs nothing is given as soon as may be
    assert num_taken[10] > 60  # and what is asked for, whatever it costs
    seldom = Run(job(until=until, **knowledge(every="auto")), costs=dear)
    assert len(seldom.log.of("lesson_taken")) < 20


def test_a_task_may_run_on_several_agents_and_an_agent_several_tasks() -> None:
    run = Run(job(("ann",), ann={"agents": 3}, **knowledge()), {"ann": setup("ann", samples(1))})
    assert set(run.steps) == {"ann", "ann-2", "ann-3"}
    assert set(run.log.of("homes")[0]["homes"].values()) == {"one", "two"}


def test_priority_is_a_part_of_an_agents_time() -> None:
    what = job(("ann", "bob"), ann={"priority": 3.0}, until={"minutes": 0.5}, agents=1)
    run = Run(what, agents=("one",))
    assert run.steps["ann"] == pytest.approx(3 * run.steps["bob"], rel=0.1)


def test_a_priority_of_0_waits_until_the_others_are_done() -> None:
    what = job(ann={"priority": 0.0}, **knowledge(groups="auto"))
    run = Run(what)
    assert run.log.of("homes")[0]["homes"]["ann"] == ""
    assert run.steps == dict.fromkeys(NAMES, 60)
    assert {event["pupil"] for event in run.log.of("lesson_taken")} == {*NAMES}  # ann at last


def test_models_are_on_the_best_device(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.launch.in_process.separate_tasks.best_device", lambda: "cuda:7")
    seen: list[str] = []

    def spy(*given: Any) -> Any:
        seen.append(given[5])
        raise InterruptedError

    monkeypatch.setattr("coterie.launch.in_process.separate_tasks.SeparateAgent", spy)
    with pytest.raises(InterruptedError):
        Run(job())
    assert seen == ["cuda:7"]


def test_a_metric_ends_the_run_which_can_be_resumed() -> None:
    first = Run(job(until={"accuracy": 0.9, "steps": 2000}))
    assert first.school.run.reached_limit().startswith("accuracy")
    point = first.points[-1]
    second = Run(
        job(until={"steps": 2000, "accuracy": 0.5}),
        resume=ResumeState(point.files, point.meta),
    )
    assert min(second.steps.values()) >= min(point.meta["steps"].values()) > 0
    assert second.school.run.summary().fields()["handed_over"] == 0


def test_a_store_that_a_single_agent_does_not_use_is_a_warning(tmp_path) -> None:
    events: list[dict[str, Any]] = []
    store = "kafka://127.0.0.1:9/lessons"
    what = job(("ann",), until={"steps": 2}, agents=1, **knowledge(store=store))
    with RunRecorder(tmp_path, what, events.append) as run:
        end = train_separate_tasks(what, run, ("one",), {"ann": setup("ann", samples(1))})
    [warning] = [event["text"] for event in events if event["kind"] == "warning"]
    assert end.exit_code == 0
    assert f"does not use {store}. Remove `knowledge.store`" in warning
