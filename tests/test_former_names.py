"""Former names work as keywords, as attributes and in subclasses."""

from __future__ import annotations

import abc
import copy
import importlib
import inspect
from dataclasses import dataclass, replace

import pytest

import coterie
from coterie import former_names
from coterie.config.job import parse_job
from coterie.config.overrides import with_overrides
from coterie.former_names import JOB_KEYS, NAMES, with_former_arguments, with_former_attributes


@pytest.fixture
def base(monkeypatch):
    renames = {"pace": "speed", "talk": "synchronize"}
    monkeypatch.setattr(former_names, "ATTRIBUTES", {"Base": renames})

    @with_former_attributes
    @dataclass(frozen=True)
    class Base:
        name: str
        speed: int = 1

        def synchronize(self):
            return ["base"]

    return Base


@pytest.mark.parametrize("module_name", NAMES)
def test_former_names_of_modules_are_the_current_objects(module_name):
    module = importlib.import_module(module_name)
    for former, current in NAMES[module_name].items():
        assert getattr(module, former) is getattr(module, current)


def test_a_function_accepts_either_name_but_not_both(monkeypatch):
    def double(speed, **_others):
        return 2 * speed

    monkeypatch.setattr(former_names, "ARGUMENTS", {double.__qualname__: {"pace": "speed"}})
    double = with_former_arguments(double)
    assert double(pace=3) == double(speed=3) == double(3) == 6
    assert list(inspect.signature(double).parameters) == ["speed", "pace", "_others"]
    for arguments, keywords in (((), {"speed": 1}), ((1,), {})):
        with pytest.raises(TypeError, match="`pace` is the former name of `speed`"):
            double(*arguments, **keywords, pace=2)


def test_a_field_keeps_its_former_name(base):
    assert base("a", pace=2) == base("a", 2) == replace(base("a"), pace=2)
    assert (copy.deepcopy(base("a", 2)).pace, base.pace) == (2, 1)
    assert list(inspect.signature(base).parameters) == ["name", "speed", "pace"]
    with pytest.raises(TypeError, match="both are given"):
        base("a", speed=1, pace=2)


def test_a_subclass_may_redeclare_a_field_under_its_former_name(base):
    @dataclass(frozen=True)
    class Fast(base):
        extra: int = 0
        pace: int = 9

    assert (Fast("a").speed, Fast("a", pace=3).speed, Fast("a", 4, 5).pace) == (9, 3, 4)
    assert replace(Fast("a"), pace=2) == Fast("a", speed=2)
    with pytest.raises(TypeError, match="both are given"):
        type("Both", (base,), {"__annotations__": {"pace": int, "speed": int}})


def test_a_subclass_may_pass_the_former_name_to_its_base(base):
    class Doubled(base):
        def __init__(self, pace):
            super().__init__("a", pace=2 * pace)

    assert Doubled(pace=2).speed == 4


def test_a_method_may_be_overridden_under_either_name(base):
    class Old(base):
        def talk(self):
            return [*super().talk(), "old"]

    class New(Old):
        def synchronize(self):
            return [*super().synchronize(), "new"]

    class Mixin:
        def talk(self):
            return [*super().talk(), "mixin"]

    class Mixed(Mixin, New): ...

    assert Mixed("a").synchronize() == Mixed("a").talk() == ["base", "old", "new", "mixin"]


def test_the_former_name_implements_an_abstract_method(monkeypatch):
    monkeypatch.setattr(former_names, "ATTRIBUTES", {"Abstract": {"talk": "synchronize"}})

    @with_former_attributes
    class Abstract(abc.ABC):
        @abc.abstractmethod
        def synchronize(self): ...

    class Old(Abstract):
        def talk(self):
            return "old"

    assert Old().synchronize() == "old"


@pytest.mark.parametrize("kind", ["PPO", "DQN", "SAC", "IPPO", "SelfPlay", "QLearning"])
def test_algorithms_accept_their_former_settings(kind):
    algorithm = getattr(coterie, kind)
    renames = JOB_KEYS["task.algorithm.with"]
    fields = algorithm.__dataclass_fields__
    for former, current in {old: new for old, new in renames.items() if new in fields}.items():
        for task in (algorithm("E", **{former: 1}), replace(algorithm("E"), **{former: 1})):
            assert getattr(task, current) == getattr(task, former) == 1
    assert "gamma" in fields


def acting_job(settings, knowledge):
    algorithm = {"call": "dqn", "with": settings}
    task = {"kind": "reinforcement", "environment": "CartPole-v1", "algorithm": algorithm}
    separate = {"kind": "separate", "tasks": {"a": task, "b": task}}
    return {"name": "x", "task": separate, "knowledge": knowledge, "until": {"steps": 1}}


def test_a_job_with_former_keys_equals_one_with_current_keys():
    old = parse_job(acting_job({"discount": 0.5}, {"currency": "policies", "gate": "open"}))
    assert old == parse_job(
        acting_job({"gamma": 0.5}, {"method": "policies", "acceptance": "open"})
    )
    assert (old.knowledge.currency, old.knowledge.board) == ("policies", "")
    assert old.knowledge.model_copy(update={"gate": "held-out"}).acceptance == "held-out"


@pytest.mark.parametrize(
    ("settings", "knowledge", "expected"),
    [
        ({"discount": 0.5, "gamma": 0.5}, {}, "`discount` is the former name of `gamma`"),
        ({}, {"gate": "open", "acceptance": "open"}, "`gate` is the former name of `acceptance`"),
        ({}, {"gate": "ajar"}, r"knowledge\.gate"),
    ],
)
def test_errors_name_the_key_of_the_file(settings, knowledge, expected):
    with pytest.raises(coterie.JobError, match=expected):
        parse_job(acting_job(settings, knowledge))


def test_an_override_replaces_the_key_under_either_name():
    changes = ["knowledge.acceptance=held-out", "task.tasks.a.algorithm.with.discount=0.25"]
    job = parse_job(with_overrides(acting_job({"gamma": 0.5}, {"gate": "open"}), changes))
    assert job.knowledge.acceptance == "held-out"
    assert job.task.tasks["a"].algorithm.kwargs == {"gamma": 0.25}
