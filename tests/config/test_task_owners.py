"""Which agents learn which task."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.config.job import parse_job
from coterie.config.task_specs import check_agents, check_task_owners, splits_tasks
from coterie.errors import JobError


@pytest.mark.parametrize(
    ("place", "priority", "words"),
    [
        ({"one": ["a"]}, {}, "gives no agent to two"),
        ({"one": ["a"], "two": []}, {}, "gives no agent to two"),
        (
            {"one": ["a"], "two": ["a"], "six": ["a"]},
            {},
            r"`place` names the unknown task six\. The tasks are one, two",
        ),
        ("auto", {"six": 1.0}, r"`priority` names the unknown task six\. The tasks are one, two"),
        ("auto", {"one": -1.0}, "priority of one must be 0 or more, not -1"),
        ("auto", {"one": float("nan")}, "priority of one must be 0 or more, not nan"),
        ("nowhere", {}, "`place` must be everywhere, auto or {task"),
    ],
)
def test_invalid_values_are_refused(place: Any, priority: Any, words: str) -> None:
    with pytest.raises(JobError, match=words):
        check_task_owners(place, priority, ("one", "two"))


def test_unknown_agents_are_refused() -> None:
    with pytest.raises(JobError, match=r"one is placed on .* this run are a, b\."):
        check_agents({"one": ["a", "c"]}, ["b", "a"])
    check_agents("auto", ["a"])


def test_tasks_are_split_by_auto_or_by_different_agents() -> None:
    assert splits_tasks("auto")
    assert not splits_tasks("everywhere")
    assert splits_tasks({"one": ["a"], "two": ["a", "b"]})
    assert not splits_tasks({"one": ["a", "b"], "two": ["b", "a"]})


def job_with(**changed: Any) -> dict[str, Any]:
    task = {
        "trunk": "m:trunk",
        "train": "m:train",
        "test": "m:test",
        "tasks": {"one": {"model": "m:head"}, "two": {"model": "m:head"}},
        **changed,
    }
    optimizer = "torch.optim:SGD"
    return {"name": "x", "task": task, "optimizer": optimizer, "batch": 8, "until": {"epochs": 1}}


def test_a_job_file_can_place_tasks() -> None:
    spec = parse_job(job_with(place={"one": ["agent-0"], "two": ["agent-1"]}) | {"agents": 2}).task
    assert spec.place == {"one": ["agent-0"], "two": ["agent-1"]}  # type: ignore[union-attr]
    spec = parse_job(job_with(place="auto", priority={"one": 2.0})).task
    assert spec.priority == {"one": 2.0}  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("place", "words"),
    [
        (
            {"one": ["agent-0"], "two": ["agent-2"]},
            "on agent-2, but the agents of this run are agent-0, agent-1",
        ),
        ({"one": ["agent-0"]}, "gives no agent to two"),
        ("nobody", "place"),
    ],
)
def test_invalid_placements_in_job_files_are_refused(place: Any, words: str) -> None:
    with pytest.raises(JobError, match=words):
        parse_job(job_with(place=place) | {"agents": 2})
