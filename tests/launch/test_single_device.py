"""One device is the plain torch loop, and a resumed run equals an uninterrupted one."""

from __future__ import annotations

import functools
import io
import re
import signal
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from torch import Tensor, nn
from torch.optim import lr_scheduler
from torch.utils.data import TensorDataset

from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.errors import CheckpointError, JobError, TrainingError
from coterie.launch.in_process.single_device import SingleDeviceRun
from coterie.monitor.screen import PlainScreen
from coterie.planner.explain import describe_decisions, explain
from coterie.rounds.coordinator import progress_watch
from coterie.runs import recorder
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointWriter
from coterie.runs.checkpoints.failure_rate import MIN_INTERVAL_S
from coterie.runs.folder.requests import send_request
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import EventLog, read
from coterie.runs.recorder import RunRecorder
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.sample_order import SampleOrder
from coterie.world import Device, Link, World
from tests.support.simulate import simulate

NUM_TRAIN, BATCH = 30, 8
INPUTS = torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(1))
TARGETS = (INPUTS.sum(1) > 0).long()
SGD = functools.partial(torch.optim.SGD, lr=0.2, momentum=0.9)
ADAM = functools.partial(torch.optim.Adam, lr=0.05)


def accuracy(predictions: Tensor, targets: Tensor) -> float:
    return (predictions.argmax(1) == targets).double().mean().item()


def setup(optimizer: Any = ADAM, inputs: Tensor = INPUTS, **options: Any) -> LearnerSetup:
    pairs = TensorDataset(inputs, TARGETS[: len(inputs)])
    model = options.pop("model", lambda: nn.Linear(4, 2))
    task = Supervised("t", model, pairs, pairs, metrics={"accuracy": accuracy})
    return LearnerSetup(task, optimizer, **options)


def job(until: dict[str, float], **given: Any) -> Job:
    spec = TaskSpec(
        model=CallableRef(call="m:n"),
        train=CallableRef(call="m:t"),
        test=CallableRef(call="m:t"),
        metrics={"accuracy": CallableRef(call="m:a")},
    )
    optimizer = CallableRef(call="torch.optim:Adam")
    return Job(name="s", task=spec, optimizer=optimizer, batch=BATCH, until=until, **given)


def solo(
    run: Path, until: dict[str, float], made: LearnerSetup | None = None, **given: Any
) -> SingleDeviceRun:
    what = job(until, **given)
    return SingleDeviceRun(what, made or setup(), RunRecorder(run, what))


def plain_loop(
    made: LearnerSetup, num_epochs: int, end_epoch: Callable[..., None] | None
) -> Tensor:
    torch.manual_seed(made.seed)
    model = made.task.build()
    optimizer = made.optimizer(list(model.parameters()))
    scheduler = made.scheduler(optimizer) if made.scheduler else None
    for data_epoch in range(num_epochs):
        order, loss_sum = SampleOrder(NUM_TRAIN, 0).indices(data_epoch, [(0, NUM_TRAIN)]), 0.0
        for start in range(0, NUM_TRAIN, BATCH):
            batch = order[start : start + BATCH]
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(INPUTS[batch]), TARGETS[batch])
            loss.backward()
            optimizer.step()
            loss_sum += loss.item() * len(batch)
        if end_epoch:
            end_epoch(scheduler, loss_sum / NUM_TRAIN)
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def plateau(optimizer: torch.optim.Optimizer) -> Any:
    return lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.2, factor=0.5)


def halving(optimizer: torch.optim.Optimizer) -> Any:
    return lr_scheduler.StepLR(optimizer, 1, 0.5)


def wet() -> nn.Module:
    return nn.Sequential(nn.Dropout(0.3), nn.Linear(4, 2))


@pytest.mark.parametrize(
    ("made", "end_epoch"),
    [
        (setup(SGD), None),
        (setup(ADAM), None),
        (setup(SGD, model=wet), None),
        (setup(SGD, scheduler=halving), lambda scheduler, loss: scheduler.step()),
        (setup(SGD, scheduler=plateau), lambda scheduler, loss: scheduler.step(loss)),
    ],
    ids=["sgd", "adam", "dropout", "schedule", "plateau"],
)
def test_it_is_the_plain_torch_loop_bit_for_bit(
    tmp_path: Path, made: LearnerSetup, end_epoch: Callable[..., None] | None
) -> None:
    ran = solo(tmp_path, {"epochs": 5.0}, made)
    ran.train()
    assert torch.equal(ran.learner.vector(), plain_loop(made, 5, end_epoch))


@pytest.mark.slow
@pytest.mark.parametrize(
    (
        "num_steps",
        "made",
    ),  # an epoch is 4 steps; the loss of a part of one is not that of the whole
    [
        *((num_steps, setup(SGD)) for num_steps in (1.0, 3.0, 4.0, 7.0, 8.0)),
        *((num_steps, setup(SGD, model=wet)) for num_steps in (1.0, 4.0, 7.0)),
        *((num_steps, setup(SGD, scheduler=plateau)) for num_steps in (4.0, 8.0)),
    ],
)
def test_stopped_and_resumed_equals_undisturbed_bit_for_bit(
    tmp_path: Path, num_steps: float, made: LearnerSetup
) -> None:
    undisturbed = solo(tmp_path / "whole", {"epochs": 4.0}, made)
    undisturbed.train()
    solo(tmp_path / "part", {"steps": num_steps}, made).train()
    then = solo(tmp_path / "part", {"epochs": 4.0}, made)
    then.restore(checkpoint.load(tmp_path / "part"))
    assert then.train().summary["steps"] == 16
    assert torch.equal(then.learner.vector(), undisturbed.learner.vector())


def test_every_checkpoint_leads_to_the_same_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also one written after an epoch's last step: that epoch is not repeated."""
    all_written = property(lambda writer: not all(map(Future.result, writer._pending)))
    monkeypatch.setattr(CheckpointWriter, "is_busy", all_written)
    ran = solo(tmp_path, {"epochs": 3.0}, checkpoint_every_s=1e-9, keep_checkpoints=100)
    ran.train()
    points = sorted((tmp_path / "checkpoints").iterdir())
    assert len(points) == 12
    for number, point in enumerate(points):
        then = solo(tmp_path / str(number), {"epochs": 3.0})
        then.restore(checkpoint.load(point))
        assert then.train().summary["steps"] == 12
        assert torch.equal(then.learner.vector(), ran.learner.vector())


def test_the_cost_of_a_checkpoint_sets_the_time_of_the_next(
    tmp_path: Path,
) -> None:
    ran = solo(tmp_path, {"steps": 2.0})
    assert ran.job.checkpoint_every_s == "auto"
    assert ran.run.checkpoint_interval_s == MIN_INTERVAL_S  # the first one shows what saving costs
    ran.train()
    (saved,) = (event for event in read(tmp_path / "events.jsonl") if event["kind"] == "checkpoint")
    assert saved["pause_s"] == ran.run.save_cost_s > 0
    assert (saved["step"], saved["round"]) == (2, 2)
    assert saved["num_bytes"] > 0
    ran.run.save_cost_s = 0.05
    assert ran.run.checkpoint_interval_s == pytest.approx((2 * 0.05 * 86_400) ** 0.5, rel=0.01)


@pytest.mark.parametrize(
    ("until", "reached"),
    [
        ({"epochs": 2.0}, "epochs 2 reached 2"),
        ({"epochs": 1.5}, "reached 1.5"),
        ({"steps": 3.0}, "steps 3 reached 3"),
        ({"minutes": 1e-9}, "minutes"),
        ({"accuracy": 0.8}, "reached 0.8"),
        ({"accuracy": 2.0, "steps": 6.0}, "steps 6 reached 6"),
    ],
)
def test_it_ends_at_the_first_limit_and_logs_which(
    tmp_path: Path, until: dict[str, float], reached: str
) -> None:
    summary = solo(tmp_path, until).train().summary
    *_, last = read(tmp_path / "events.jsonl")
    assert last["kind"] == "stopped"
    assert reached in last["reason"]
    assert summary["metrics"].keys() == {"accuracy", "test_loss"}


def test_the_outcome_is_shown_although_nothing_was_predicted(tmp_path: Path) -> None:
    solo(tmp_path, {"epochs": 2.0}).train()
    events = list(read(tmp_path / "events.jsonl"))
    assert re.fullmatch(
        r" *Outcome: it reached [\d.,]+ samples/s\.", describe_decisions(explain(events))[-1]
    )
    shown = io.StringIO()
    screen = PlainScreen(shown)
    for event in events:
        screen.show(event)
    assert "reached 2 epochs" in shown.getvalue()
    assert "–" not in shown.getvalue()


def test_a_batch_that_is_larger_than_the_data_is_refused(tmp_path: Path) -> None:
    with pytest.raises(JobError, match="batch size 8 is larger than the training set of 7 samples"):
        solo(tmp_path, {"epochs": 2.0}, setup(inputs=INPUTS[: BATCH - 1]))


def test_a_partial_epoch_counts_after_a_resume(tmp_path: Path) -> None:
    solo(tmp_path, {"steps": 2.0}).train()  # 16 of 30 samples
    then = solo(tmp_path, {"epochs": 0.6})
    then.restore(checkpoint.load(tmp_path))
    assert then.train().summary["steps"] == 3


def test_a_non_finite_loss_ends_the_run_and_keeps_the_last_checkpoint(tmp_path: Path) -> None:
    solo(tmp_path, {"steps": 2.0}).train()
    broken = INPUTS.clone()
    broken[SampleOrder(NUM_TRAIN, 0).indices(0, [(20, 21)])] = float("nan")
    then = solo(tmp_path, {"epochs": 4.0}, setup(inputs=broken))
    then.restore(checkpoint.load(tmp_path))
    with pytest.raises(TrainingError, match="The loss is nan at step 3") as caught:
        then.train()
    assert "step-2" in then.run.fail(str(caught.value)).summary["error"]
    assert checkpoint.load(tmp_path).step == 2
    assert [e["kind"] for e in read(tmp_path / "events.jsonl")][-2:] == ["error", "stopped"]


def test_ctrl_c_while_other_reasons_to_stop_are_read_is_not_lost(tmp_path, monkeypatch):
    def take_nothing(folder, request):
        if request == "stop" and ran.learner.num_steps == 2:
            signal.raise_signal(signal.SIGINT)
        return False

    monkeypatch.setattr(recorder, "REQUEST_INTERVAL_S", 0.0)
    monkeypatch.setattr(recorder, "take_request", take_nothing)
    ran = solo(tmp_path, {"epochs": 9.0})
    assert ran.train().summary["steps"] == 2


def test_signal_handlers_do_not_call_repr_of_a_data_set(tmp_path: Path) -> None:
    class Unspeakable(TensorDataset):  # as one of ray.data once its cluster has gone
        def __repr__(self) -> str:
            raise RuntimeError("read anew, to be shown")

    pairs = Unspeakable(INPUTS, TARGETS)
    made = LearnerSetup(Supervised("t", lambda: nn.Linear(4, 2), pairs, pairs), ADAM)
    ran = solo(tmp_path, {"steps": 1.0}, made)
    ran.train()
    assert checkpoint.load(tmp_path).step == 1


def test_torch_loads_the_weights_of_a_checkpoint(tmp_path: Path) -> None:
    ran = solo(tmp_path, {"steps": 2.0})
    ran.train()
    model = nn.Linear(4, 2)
    model.load_state_dict(
        safetensors.torch.load(checkpoint.load(tmp_path).files["model.safetensors"])
    )
    assert torch.equal(model.weight, dict(ran.learner.model.named_parameters())["weight"])


@pytest.mark.parametrize(
    ("made", "message"),
    [
        (setup(model=lambda: nn.Sequential(nn.Linear(4, 2))), "a checkpoint of another model"),
        (setup(SGD), "optimizer Adam, but the job uses SGD"),
        (setup(inputs=INPUTS[:20]), "trained on 30 samples, but the dataset has 20"),
    ],
    ids=["model", "optimizer", "dataset"],
)
def test_a_checkpoint_of_another_task_is_refused(
    tmp_path: Path, made: LearnerSetup, message: str
) -> None:
    solo(tmp_path, {"steps": 2.0}).train()
    with pytest.raises(CheckpointError, match=message):
        solo(tmp_path, {"steps": 4.0}, made).restore(checkpoint.load(tmp_path))


@pytest.mark.parametrize("strategy", ["all-reduce", "diloco-int8(2)", "asynchronous(2)"])
def test_a_run_of_several_agents_is_resumed_on_one_device(tmp_path: Path, strategy: str) -> None:
    devices = (Device("a", 0.01, 0.01, 99), Device("b", 0.01, 0.02, 99))
    world = World(devices, (Link("a", "b", 1e-5, 1e9),), BATCH, NUM_TRAIN)
    many = simulate(job({"steps": 6.0}, strategy=strategy), setup(), world)
    point = many.checkpoints[-1]
    checkpoint.save(tmp_path, point.step, point.files, dict(point.meta))
    with EventLog(tmp_path / "events.jsonl") as log:
        log.write("run", num_train=NUM_TRAIN)
        for event in many.events:
            log.write(**{key: event[key] for key in event if key not in ("seq", "time_s")})
    alone = solo(tmp_path, {"epochs": 3.0})
    alone.restore(checkpoint.load(tmp_path))
    assert alone.num_steps == point.step
    assert alone.train().summary["epochs"] == 3
    audited = audit(read(tmp_path / "events.jsonl"))
    assert (audited.is_exact, sorted(audited.epochs)) == (True, [0, 1, 2])
    assert checkpoint.load(tmp_path).step == alone.num_steps > point.step


def test_the_samples_of_a_run_are_logged_also_after_a_crash(tmp_path: Path) -> None:
    first = solo(tmp_path, {"epochs": 2.5}, checkpoint_every_s=1e-9)
    first.train()
    begun = solo(tmp_path, {"epochs": 3.5})
    begun.restore(checkpoint.load(tmp_path))
    begun._save = lambda: None  # type: ignore[method-assign]  # killed before its checkpoint
    begun.train()
    again = solo(tmp_path, {"epochs": 4.0})
    again.restore(checkpoint.load(tmp_path))
    again.train()
    audited = audit(read(tmp_path / "events.jsonl"))
    assert (audited.is_exact, audited.epochs) == (True, (0, 1, 2, 3))


def test_the_state_is_saved_although_the_evaluation_fails(tmp_path: Path) -> None:
    def broken(predictions: Tensor, targets: Tensor) -> float:
        raise ZeroDivisionError("a metric of the user's")

    pairs = TensorDataset(INPUTS, TARGETS)
    task = Supervised("t", lambda: nn.Linear(4, 2), pairs, pairs, metrics={"accuracy": broken})
    run = solo(tmp_path, {"steps": 2.0}, LearnerSetup(task, ADAM))
    with pytest.raises(JobError, match="a metric of the user's") as caught:
        run.train()
    run.run.fail(str(caught.value))
    assert checkpoint.load(tmp_path).step == 2


def test_requests_in_the_folder_save_and_then_stop(tmp_path, monkeypatch):
    monkeypatch.setattr(recorder, "PROGRESS_INTERVAL_S", 0.0)
    monkeypatch.setattr(recorder, "REQUEST_INTERVAL_S", 0.0)

    def show(event):
        if event["kind"] == "progress" and event["steps"] == 3:
            send_request(tmp_path, "save")
        if event["kind"] == "checkpoint":
            send_request(tmp_path, "stop")

    ran = solo(tmp_path, {"minutes": 1}, checkpoint_every_s=999)
    ran.run.show = show
    ran.train()
    events = read(tmp_path / "events.jsonl")
    assert next(event["step"] for event in events if event["kind"] == "checkpoint") == 3
    assert next(event["used_bytes"] for event in events if event["kind"] == "memory") > 1e7
    assert events[-1]["reason"] == "interrupted"


def test_a_stop_during_a_checkpoint_does_not_write_it_again(tmp_path, monkeypatch):
    ran, steps, add = solo(tmp_path, {"steps": 9}), [], CheckpointWriter.add

    def add_and_stop(writer, data):
        ran.run.is_interrupted = True
        steps.append(data.step)
        add(writer, data)

    monkeypatch.setattr(CheckpointWriter, "add", add_and_stop)
    ran.run.is_save_requested = True
    ran.train()
    assert steps == [1]
    assert checkpoint.load(tmp_path).step == 1


@pytest.mark.parametrize("is_in_optimizer", [False, True])
def test_one_ctrl_c_ends_a_stuck_run(
    is_in_optimizer: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hang(*_: object) -> None:
        if device_run.num_steps == 2:
            monkeypatch.setattr(progress_watch, "TICK_S", 0.001)
            signal.raise_signal(signal.SIGINT)
            while True:
                time.sleep(0.01)

    monkeypatch.setattr(progress_watch.ProgressWatch, "_exit", lambda *_: None)
    monkeypatch.setattr(progress_watch, "UNWIND_TIMEOUT_S", float("inf"))
    device_run = solo(tmp_path, {"steps": 9}, checkpoint_every_s=600)
    if is_in_optimizer:
        device_run.learner.optimizer.register_step_post_hook(hang)
    else:
        device_run.learner.model.register_forward_hook(hang)
    assert device_run.train().exit_code == 130
    logged = read(tmp_path / "events.jsonl")
    stall = next(event["text"] for event in logged if event["kind"] == "waiting")
    assert re.search(r"Waiting for agent-0 at test_single_device.py:\d+ in hang", stall)
    warnings = [event["text"] for event in logged if event["kind"] == "warning"]
    assert ("saved no checkpoint" in warnings[-1]) == is_in_optimizer
    saved = [folder.name for folder in checkpoint.run_checkpoints(tmp_path)]
    assert saved == ([] if is_in_optimizer else ["step-2"])
