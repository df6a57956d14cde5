from __future__ import annotations

from typing import Any

import pytest

from coterie.config.job import Job, dump_job, parse_job
from coterie.config.yaml_io import read_yaml
from coterie.errors import JobError

TASK = {"model": "m:net", "train": "m:train", "test": "m:test", "metrics": {"accuracy": "m:a"}}


def job(tasks: dict[str, Any] | None = None, **changes: Any) -> Job:
    data = {
        "name": "apart",
        "task": {"kind": "separate", "tasks": tasks or {"greek": TASK, "latin": TASK}},
        "optimizer": "torch.optim:SGD",
        "batch": 4,
        "until": {"steps": 9},
        **changes,
    }
    return parse_job(data)


def test_a_job_of_separate_tasks_survives_dumping() -> None:
    separate = job(
        knowledge={"method": ["parameters", "prototypes"], "groups": [["greek", "latin"]]}
    )
    assert parse_job(read_yaml(dump_job(separate), "job.yaml")) == separate


@pytest.mark.parametrize(
    ("keys", "method"),
    [
        ({"every": 5, "codec": "fp16"}, "auto"),
        ({"method": "auto", "groups": [["greek", "latin"]]}, "auto"),
        ({"acceptance": "open"}, "parameters"),
        ({"groups": "all"}, "parameters"),
        ({"share": "all"}, "parameters"),
    ],
)
def test_keys_of_the_parameter_exchange_select_it(keys: dict[str, Any], method: str) -> None:
    stored = parse_job(read_yaml(dump_job(job(knowledge=keys)), "job.yaml"))
    assert stored.knowledge.method == method


def test_separate_tasks_allow_more_agents_than_samples_in_a_batch() -> None:
    assert job(agents=9).agents.local == 9


def test_metrics_of_all_tasks_or_one_can_end_a_run() -> None:
    assert job(until={"accuracy": 0.9, "greek/accuracy": 0.8}).until["greek/accuracy"] == 0.8


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        (
            {"knowledge": {"groups": [["hebrew"]]}},
            r"job: `knowledge\.groups` names the unknown task 'hebrew'",
        ),
        (
            {"knowledge": {"method": "labels"}},
            "job: knowledge: The methods labels and hints need a `pool`",
        ),
        ({"knowledge": {"method": "words"}}, "knowledge"),
        (
            {"knowledge": {"method": "transitions"}},
            r"for reinforcement learning\. Use samples or parameters",
        ),
        (
            {"knowledge": {"strength": {"trunk.0.*": 2}}},
            r"for trunk\.0\.\* must be between 0 and 1, but is 2",
        ),
        ({"knowledge": {"strength": "learned", "acceptance": "open"}}, "needs held-out samples"),
        (
            {"knowledge": {"strength": "learned", "method": "samples"}},
            "job: knowledge: The strength of samples must be a number",
        ),
        (
            {"knowledge": {"store": "amqp://x"}},
            "'amqp://x' is not of the form kafka://HOST:PORT/TOPIC",
        ),
        ({"knowledge": {"held_out": 1.0}}, "knowledge.held_out"),
        ({"tasks": {"../up": TASK}}, "'../up' is not a valid task name"),
        ({"tasks": {"a": {**TASK, "agents": 2}, "a-2": TASK}}, "a-2 occurs twice"),
        ({"tasks": {"a": {**TASK, "priority": -1.0}}}, "priority"),
        ({"until": {"loss": 1.0}}, "`until` has the unknown limit loss"),
        (
            {"tasks": {"a": {**TASK, "priority": 0.0}, "b": TASK}, "until": {"minutes": 9}},
            "a has priority 0 and waits for the other tasks to finish, but `until`",
        ),
    ],
)
def test_invalid_values_are_refused(changes: dict[str, Any], complaint: str) -> None:
    with pytest.raises(JobError, match=complaint):
        job(**changes)


def test_knowledge_needs_separate_tasks() -> None:
    with pytest.raises(JobError, match="do not support `knowledge`"):
        job(task=TASK, knowledge={})


@pytest.mark.parametrize(
    ("keys", "share"),
    [
        ({}, "auto"),
        ({"every": 5}, "auto"),
        ({"groups": "all"}, "trunk"),
        ({"method": "auto", "share": "trunk"}, "trunk"),
        ({"method": "auto", "held_out": 0.2}, "trunk"),
        ({"share": "auto", "acceptance": "open"}, "trunk"),
    ],
)
def test_explicit_settings_turn_off_the_choice_of_what_to_share(keys: Any, share: str) -> None:
    first = job(knowledge=keys)
    assert first.knowledge.share == share
    assert parse_job(first.model_dump(by_alias=True)).knowledge == first.knowledge
