"""`coterie.train`: any objects on one device, importable names for several agents."""

from __future__ import annotations

import functools
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import lr_scheduler
from torch.utils.data import TensorDataset

import coterie
from coterie.config.job import CallableRef, load_job
from coterie.config.task_specs import MultiSpec
from coterie.errors import CoterieError, JobError
from coterie.launch.start.choose_trainer import RunResult
from coterie.launch.train import reference_to, train
from coterie.runs.log.event_log import StoredEvents, read
from coterie.tasks import Autoencoder
from coterie.tasks.multi_task.task import MultiTask
from coterie.tasks.multi_task.weighing import DWA
from coterie.tasks.supervised import Supervised
from tests.support.refusals import refusal

INPUTS = torch.randn(20, 3, generator=torch.Generator().manual_seed(1))
PAIRS = TensorDataset(INPUTS, (INPUTS.sum(1) > 0).long())
SGD = functools.partial(torch.optim.SGD, lr=0.1)


def accuracy(predictions: Tensor, targets: Tensor) -> float:
    return (predictions.argmax(1) == targets).double().mean().item()


def task(model: Any = None, **options: Any) -> Supervised:
    made = model or (lambda: nn.Linear(3, 2))
    return Supervised("small", made, PAIRS, PAIRS, **options)


def run(tmp_path: Path, given: Any = None, **options: Any) -> RunResult:
    until = options.pop("until", {"steps": 3.0})
    return train(given or task(), SGD, 8, until, runs=tmp_path, show=lambda event: None, **options)


def test_objects_are_enough_for_one_agent(tmp_path: Path) -> None:
    made = nn.Linear(3, 2)
    before = made.weight.detach().clone()
    metrics = {"accuracy": lambda predictions, targets: accuracy(predictions, targets)}
    result = run(tmp_path, task(made, metrics=metrics))
    assert result.folder == tmp_path / "small"
    assert result.exit_code == 0
    assert result.summary["kind"] == "summary"
    assert result.summary["steps"] == 3
    assert result.summary["metrics"].keys() == {"accuracy", "test_loss"}
    assert Path(result.summary["checkpoint"]).name == "step-3"
    assert torch.equal(made.weight, before)  # a copy was trained


def test_a_list_of_one_task_is_that_task(tmp_path: Path) -> None:
    assert run(tmp_path, [task()]).summary["steps"] == 3


def test_several_tasks_are_trained_separately_and_share_knowledge(tmp_path: Path) -> None:
    tasks = [Supervised(name, nn.Linear(3, 2), PAIRS, PAIRS) for name in ("greek", "latin")]
    sharing = {"every": 2, "acceptance": "open", "share": "all"}
    result = run(tmp_path, tasks, until={"steps": 8}, knowledge=sharing, priority={"greek": 2})
    assert result.exit_code == 0
    assert {row["steps"] for row in result.summary["pupils"].values()} == {8}
    assert result.summary["lessons_taken"] > 0
    graph = json.loads((result.folder / "graph.json").read_text())
    assert graph["edges"]
    assert set(graph["pupils"]) == {"greek", "latin"}
    resumed = run(tmp_path, tasks, until={"steps": 12}, resume=result.folder)
    assert {row["steps"] for row in resumed.summary["pupils"].values()} == {12}


@pytest.mark.parametrize(
    ("tasks", "options", "complaint"),
    [
        ([], {}, "The list of tasks is empty"),
        (["a", "a"], {}, "Two tasks are called a"),
        (["a", "b"], {"priority": {"c": 1}}, "`priority` names c"),
        (["a"], {"knowledge": {}}, "do not support `knowledge`"),
        (["a", "b"], {"strategy": "all-reduce"}, "Separate tasks do not support `strategy`"),
    ],
)
def test_invalid_combinations_of_tasks_are_refused(
    tmp_path: Path, tasks: list[str], options: dict[str, Any], complaint: str
) -> None:
    made = [Supervised(name, nn.Linear(3, 2), PAIRS, PAIRS) for name in tasks]
    with pytest.raises(JobError, match=complaint):
        train(made, SGD, 8, {"steps": 3}, runs=tmp_path, show=lambda event: None, **options)


def several(trunk: Any, balance: Any = "equal", **placed: Any) -> MultiTask:
    head = functools.partial(nn.Linear, 4, 2)
    tasks = [Supervised(name, head, pairs, pairs) for name in ("one", "other")]
    return MultiTask("several", trunk, tasks, balance, **placed)


def pairs() -> TensorDataset:
    return PAIRS


def test_several_tasks_in_one_model_are_one_task(tmp_path: Path) -> None:
    result = run(tmp_path, several(lambda: nn.Linear(3, 4), DWA(every=2)))
    assert result.summary["steps"] == 3
    assert result.summary["metrics"].keys() == {"test_loss", "one/test_loss", "other/test_loss"}
    written = load_job(result.folder / "job.yaml").task
    assert isinstance(written, MultiSpec)
    assert isinstance(written.balance, CallableRef)
    assert written.balance.kwargs == {"temperature": 2.0, "every": 2}


def test_a_task_can_have_owners(tmp_path: Path) -> None:
    place = {"one": ["agent-0"], "other": ("agent-0",)}
    given = several(lambda: nn.Linear(3, 4), place=place, priority={"one": 2.0})
    result = run(tmp_path, given)
    written = load_job(result.folder / "job.yaml").task
    assert isinstance(written, MultiSpec)
    assert (written.place, written.priority) == (
        {"one": ["agent-0"], "other": ["agent-0"]},
        {"one": 2.0},
    )
    with pytest.raises(JobError, match=r"one is placed on .* this run are agent-0\."):
        run(tmp_path, several(nn.Linear(3, 4), place={**place, "one": ["agent-1"]}))


def test_the_trunk_must_be_importable_for_several_agents(tmp_path: Path) -> None:
    with pytest.raises(JobError, match=r"so trunk must be .* at the top level of a module"):
        run(tmp_path, several(lambda: nn.Linear(3, 4)), agents=2)


def test_the_same_seed_is_the_same_run(tmp_path: Path) -> None:
    def loss(name: str, seed: int) -> float:
        found: float = run(tmp_path / name, seed=seed).summary["metrics"]["test_loss"]
        return found

    assert loss("a", 1) == loss("b", 1) != loss("c", 2)


def test_every_event_is_shown(tmp_path: Path) -> None:
    shown: list[Any] = []
    result = train(task(), SGD, 8, {"steps": 3.0}, runs=tmp_path, show=shown.append)
    assert shown == read(result.folder / "events.jsonl")


def test_a_run_is_resumed_by_its_folder(tmp_path: Path) -> None:
    first = run(tmp_path)
    then = run(tmp_path, until={"steps": 7.0}, resume=first.folder)
    whole = run(tmp_path / "whole", until={"steps": 7.0})
    assert then.folder == first.folder
    assert then.summary["steps"] == 7
    assert then.summary["metrics"] == whole.summary["metrics"]


def test_a_result_stands_for_its_run(tmp_path):
    first = run(tmp_path)
    loaded = coterie.load(first, "latest", model=nn.Linear(3, 2), device="cpu")
    assert torch.equal(loaded.weight, first.weights()["weight"])
    assert run(tmp_path, until={"steps": 5.0}, resume=first).folder == first.folder


@pytest.mark.parametrize("name", ["load", "preprocess", "predict", "evaluate", "generate"])
def test_the_result_of_a_failed_run_is_not_used_as_a_model(tmp_path, name):
    failed = RunResult(tmp_path, 1, {"error": "The disk is full."})
    with pytest.raises(JobError, match=r"has failed.*The disk is full"):
        getattr(coterie, name)(failed, "latest" if name == "load" else "rows.csv")


def test_resume_needs_a_folder(tmp_path):
    with pytest.raises(JobError, match="`resume` is a bool"):
        run(tmp_path, resume=True)


def test_a_resume_applies_and_logs_a_changed_schedule(tmp_path: Path) -> None:
    schedule = functools.partial(lr_scheduler.StepLR, step_size=1)
    folder = run(tmp_path, scheduler=schedule).folder
    run(tmp_path, scheduler=schedule, resume=folder)
    run(tmp_path, scheduler=functools.partial(schedule, step_size=20), resume=folder)
    events = [*StoredEvents(folder / "events.jsonl")]
    changes = [event["settings"] for event in events if event["kind"] == "changed"]
    assert changes == [{"scheduler.with.step_size": [1, 20]}]
    rates = [event["learning_rate"] for event in events if event["kind"] == "progress"]
    assert rates[-1] > 9 * min(rates)


def test_a_scheduler_is_part_of_the_job_file(tmp_path: Path) -> None:
    schedule = functools.partial(lr_scheduler.StepLR, step_size=1, gamma=0.0)
    stopped = run(tmp_path / "a", scheduler=schedule, scheduler_every="step")
    once = run(tmp_path / "b", until={"steps": 1.0})
    assert stopped.summary["metrics"] == once.summary["metrics"]  # the rate is 0 after one step
    written = load_job(stopped.folder / "job.yaml").scheduler
    assert written is not None
    assert (written.call.rpartition(":")[2], written.every) == ("StepLR", "step")
    assert written.kwargs == {"step_size": 1, "gamma": 0.0}


def test_a_loss_that_is_not_finite_is_a_result_not_an_exception(tmp_path: Path) -> None:
    broken = TensorDataset(INPUTS * float("nan"), PAIRS.tensors[1])
    result = run(tmp_path, Supervised("small", lambda: nn.Linear(3, 2), broken, PAIRS))
    assert result.exit_code == 1
    assert "Lower the learning rate" in result.summary["error"]


@pytest.mark.parametrize("agents", [2, {"local": 0, "remote": 1}], ids=["two", "one elsewhere"])
@pytest.mark.parametrize(
    ("options", "where"),
    [
        ({}, "model"),
        ({"loss": lambda p, t: nn.functional.cross_entropy(p, t)}, "model|loss"),
        ({"metrics": {"accuracy": lambda p, t: 1.0}}, "model|accuracy"),
    ],
)
def test_objects_without_importable_names_are_refused_for_several_agents(
    tmp_path: Path, agents: Any, options: dict[str, Any], where: str
) -> None:
    with pytest.raises(JobError, match=f"so ({where}) must be .* at the top level of a module"):
        run(tmp_path, task(**options), agents=agents)
    assert list(tmp_path.iterdir()) == []


def test_a_task_that_cannot_compute_its_loss_leaves_nothing_behind(tmp_path: Path) -> None:
    with pytest.raises(CoterieError, match="The loss could not be computed on the first 2 samples"):
        run(tmp_path, task(lambda: nn.Linear(9, 2)))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"until": {}}, "`until` is empty"),
        ({"until": {"acuracy": 0.9}}, "unknown limit acuracy"),
        ({"strategy": " "}, "The strategy is empty"),
    ],
)
def test_an_inconsistent_job_is_refused(
    tmp_path: Path, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(JobError, match=message):
        run(tmp_path, **options)


def test_what_a_notebook_defines_is_told_where_to_go(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def net() -> nn.Module:
        return nn.Linear(3, 2)

    net.__module__, net.__qualname__ = "__main__", "net"  # as of a cell
    monkeypatch.setattr("__main__.net", net, raising=False)
    monkeypatch.delattr("__main__.__file__", raising=False)
    monkeypatch.chdir(tmp_path)
    pairs = TensorDataset(torch.ones(8, 3), torch.zeros(8).long())
    task = Supervised("cells", net, pairs, pairs)
    sgd = functools.partial(torch.optim.SGD, lr=0.1)
    result = train(task, sgd, 4, {"steps": 2}, runs=tmp_path, show=lambda event: None)
    assert result.summary["steps"] == 2
    with pytest.raises(JobError, match="model must be a function") as caught:
        train(task, sgd, 4, {"steps": 2}, runs=tmp_path, agents=2)
    message = str(caught.value)
    assert "import net (model), TensorDataset (train, test), defined in this notebook." in message
    assert "Write functions for train, test. Move" in message
    assert f"{tmp_path / 'my_task.py'} (a cell that begins with %%writefile my_task.py)" in message
    assert message.endswith("from my_task import net, train, test")


def test_only_some_kinds_of_task_can_be_trained_separately(tmp_path: Path) -> None:
    tasks = [Autoencoder(name, nn.Linear(3, 3), PAIRS, PAIRS) for name in "ab"]
    with pytest.raises(JobError, match=refusal("separate/kind")):
        train(tasks, SGD, 8, {"steps": 3}, runs=tmp_path)


def test_one_agent_trains_a_class_that_its_module_does_not_name(tmp_path):
    model = functools.partial(type("Made", (nn.Linear,), {}), in_features=3, out_features=2)
    assert reference_to(model) == {"call": "this.process:Made"}
    assert run(tmp_path, task(model)).summary["steps"] == 3


def test_a_decorated_function_is_not_replaced_by_the_original_on_other_agents():
    @functools.wraps(accuracy)
    def error_rate(predictions, targets):
        return 1 - accuracy(predictions, targets)

    assert reference_to(error_rate) == {"call": "this.process:accuracy"}
    assert reference_to(torch.no_grad()(accuracy))["call"] == f"{__name__}:accuracy"


@pytest.mark.parametrize("decorate", [torch.autocast("cpu"), torch.vmap])
def test_a_decorator_of_pytorch_that_changes_the_value_is_not_dropped(decorate):
    assert reference_to(decorate(accuracy))["call"].startswith("this.process:")


class Narrow:
    @classmethod
    def build(cls):
        return cls()


class Wide(Narrow):
    pass


def test_an_inherited_class_method_is_named_by_its_own_class():
    assert reference_to(Wide.build)["call"] == f"{__name__}:Wide.build"
