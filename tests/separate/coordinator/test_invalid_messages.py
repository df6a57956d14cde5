"""Invalid messages of one agent that trains separate tasks leave the others' tasks alone."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.cluster.transport.control.encoding import BadMessage, decode_from_agent
from coterie.cluster.transport.control.messages import Hello, LearnerProgress, TaskCapabilities
from coterie.config.job import Job
from coterie.config.knowledge import KnowledgeSettings
from coterie.config.task_specs import SeparateSpec, SeparateTask
from coterie.separate.coordinator.coordinator import SeparateCoordinator

TASKS = ("greek", "latin")
ints = st.integers(-3, 40) | st.sampled_from([10**18, 2**200])
floats = st.floats(-1.0, 10.0) | st.sampled_from([0.0, float("nan"), float("inf"), 1e300])
names = st.sampled_from([*TASKS, "a", "b", "", "hub"])
pairs = st.tuples(floats, floats)
files = names | st.sampled_from(["greek/../../x", "greek/model"])


def fields(kind: str, **values: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.fixed_dictionaries({"kind": st.just(kind), **values})


def by_name(values: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.dictionaries(names, values, max_size=2)


invalid_messages: st.SearchStrategy[dict[str, Any]] = st.one_of(
    fields("task-capabilities", step_s=by_name(floats), holds=by_name(ints)),
    fields(
        "learner-progress",
        pupil=names,
        num_steps=ints,
        num_samples=ints,
        data_epoch=ints,
        num_epochs=floats,
        loss=floats,
        metrics=by_name(floats),
    ),
    fields(
        "transfer-outcome",
        pupil=names,
        teacher=names,
        currency=names,
        num_bytes=ints,
        num_steps=ints,
        gain=floats,
        weight=floats,
    ),
    fields(
        "affinity-report",
        pupil=names,
        num_steps=ints,
        affinities=by_name(pairs),
    ),
    fields("update-store-lost", pupil=names, num_steps=ints, reason=names),
    fields("state-sent", pupil=names, num_steps=ints),
    fields("learner-released", pupil=names, num_steps=ints),
    fields("state-chunk", ticket=ints, file=files, index=ints, total=ints),
    fields("heartbeat", computing_s=floats),
    fields("round-aborted", group_version=ints),
    fields("run-failed", reason=names),
)


def make_coordinator() -> SeparateCoordinator:
    tasks = {n: SeparateTask(model="m:net", train="m:train", test="m:test") for n in TASKS}
    job = Job(
        name="x",
        task=SeparateSpec(tasks=tasks),
        optimizer="torch.optim:SGD",
        batch=8,
        until={"steps": 9},
        knowledge=KnowledgeSettings(groups="auto"),
    )
    return SeparateCoordinator(job, num_agents=2)


@pytest.mark.slow
@settings(max_examples=settings.default.max_examples // 4)
@given(st.lists(invalid_messages, min_size=1, max_size=6))
def test_the_others_finish_their_tasks(said: list[dict[str, Any]]) -> None:
    coordinator, now_s = make_coordinator(), 0.0
    coordinator.start(now_s)
    for name in "ab":
        figures = {"pid": 1, "cores": 1.0, "memory_bytes": 1, "device": "cpu", "endpoint": ""}
        coordinator.receive(name, Hello(name=name, **figures), now_s)
        coordinator.receive(name, TaskCapabilities(step_s=dict.fromkeys(TASKS, 0.1)), now_s)
    for message in said:
        now_s += 0.1
        blob = [b""] if message["kind"] == "state-chunk" else []
        try:
            coordinator.receive(
                "b", decode_from_agent([json.dumps(message).encode(), *blob]), now_s
            )
        except BadMessage as error:
            coordinator.reject("b", str(error), now_s)
        coordinator.tick(now_s)
    coordinator.handle_loss("b", "killed", now_s)
    figures = {"num_samples": 72, "data_epoch": 0, "num_epochs": 0.5, "loss": 1.0}
    for task in TASKS:
        coordinator.receive("a", LearnerProgress(pupil=task, num_steps=9, **figures), now_s)
        coordinator.tick(now_s)
    assert coordinator.run.failure == ""
    assert coordinator.run.is_ending
