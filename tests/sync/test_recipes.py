"""Recipes."""

from __future__ import annotations

import inspect
from typing import Any

import pytest

from coterie.sync.parser import parse
from coterie.sync.recipes import RECIPE_NAMES, RECIPES, TRANSFORMS
from coterie.sync.strategy import Strategy

BY_RECIPE: dict[str, tuple[Any, ...]] = {
    "power-sgd": (1,),
    "hierarchical": (8, 2),
    "pipeline": (8, ("2",)),
    "dp-fedavg": (8, 1.0, 1.1),
}


def written(name: str) -> Strategy:
    """A recipe with valid arguments."""
    needed = inspect.signature(RECIPES[name]).parameters.values()
    plain = [8 for each in needed if each.default is inspect.Parameter.empty]
    return RECIPES[name](*BY_RECIPE.get(name, plain))


every_recipe = pytest.mark.parametrize("name", RECIPE_NAMES)


@every_recipe
def test_every_recipe_can_be_parsed_from_its_repr(name: str) -> None:
    strategy = written(name)
    assert parse(repr(strategy)) == strategy


@every_recipe
def test_every_recipe_can_be_parsed_by_name(name: str) -> None:
    arguments = ", ".join(map(repr, BY_RECIPE.get(name, ())))
    needs = arguments or ("8" if "h" in inspect.signature(RECIPES[name]).parameters else "")
    assert parse(f"{name}({needs})") == written(name)


@every_recipe
def test_every_recipe_is_documented_with_an_example(name: str) -> None:
    recipe = RECIPES[name]
    assert recipe.__name__.replace("_", "-") == name
    assert recipe.__doc__ is not None
    assert ">>>" in recipe.__doc__


def test_recipes_differ() -> None:
    assert len({written(name) for name in RECIPE_NAMES}) == len(RECIPE_NAMES)


def test_transforms_have_their_class_names() -> None:
    used = {
        type(transform).__name__ for name in RECIPE_NAMES for transform in written(name).transforms
    }
    assert used <= set(TRANSFORMS)
    assert all(function.__name__ == name for name, function in TRANSFORMS.items())
