"""Former names work as keywords, as attributes and in subclasses."""

from __future__ import annotations

import abc
import copy
import importlib
import inspect
from dataclasses import dataclass, replace

import pytest

from coterie import former_names
from coterie.former_names import NAMES, with_former_arguments, with_former_attributes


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
