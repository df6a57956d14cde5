"""Parses strategies from text without executing it."""

from __future__ import annotations

import ast
import functools
from collections.abc import Callable, Mapping
from difflib import get_close_matches

from coterie.errors import StrategyError
from coterie.machine.dependencies.signatures import signature_of
from coterie.migrations.strategies import migrate_strategy
from coterie.sync.recipes import RECIPE_NAMES, RECIPES, TRANSFORMS
from coterie.sync.strategy import Strategy


@functools.lru_cache(maxsize=1024)  # coordinators parse a few strategies in every block
def parse(text: str) -> Strategy:
    """Parse a strategy from a recipe or a `chain(...)` expression. This is the inverse of `repr`.

    Only known transforms and recipes are called, and their arguments must be literals.

    Args:
        text: A recipe such as `"diloco(32)"`, or an expression such as `"chain(Int8(), Reduce())"`.

    Returns:
        The strategy.

    Raises:
        StrategyError: If the text does not describe a valid strategy.

    >>> parse("diloco(32)") == parse("chain(Every(32), Reduce(), Outer(0.7, 0.9, nesterov=True))")
    True
    >>> parse("all-reduce")
    chain(Reduce())
    """
    if (current := migrate_strategy(text)) != text:
        raise StrategyError(f"The strategy {text!r} has a former name. Write {current} instead.")
    try:
        value = _parse_value(text)
    except RecursionError:
        raise StrategyError(
            f"The strategy {text!r:.80} is nested too deeply. Write, for example, all-reduce or "
            "chain(Reduce())."
        ) from None
    if not isinstance(value, Strategy):
        raise StrategyError(
            f"{text!r} is not a strategy. Wrap transforms in chain(...), as in chain(Reduce()), "
            f"or use a recipe: {', '.join(RECIPE_NAMES)}."
        )
    return value


def _parse_value(text: str) -> object:
    name, parenthesis, rest = text.strip().partition("(")
    recipe = RECIPES.get(name.strip())
    if name.strip() not in (*RECIPES, *TRANSFORMS) and (similar := _similar_name(name.strip())):
        raise StrategyError(f"Unknown strategy {text!r}. Did you mean {similar}?")
    if recipe is not None:  # hyphens are not valid in a Python name
        function_name = recipe.__name__
        expression = f"{function_name}({rest}" if parenthesis else f"{function_name}()"
        return _evaluate(_parse_expression(expression, text), {function_name: recipe}, text)
    return _evaluate(_parse_expression(text.strip(), text), TRANSFORMS, text)


def _similar_name(name: str) -> str:
    """Return the recipe or transform with the most similar name, or "" if none is close."""
    return next(iter(get_close_matches(name, [*RECIPE_NAMES, *TRANSFORMS], n=1)), "")


def _parse_expression(expression: str, text: str) -> ast.expr:
    try:
        return ast.parse(expression, mode="eval").body
    except (SyntaxError, ValueError, MemoryError, RecursionError) as error:
        raise StrategyError(
            f"Cannot parse the strategy {text!r}. Check its brackets and commas. Write an "
            f"expression such as chain(Reduce()), or a recipe: {', '.join(RECIPE_NAMES)}."
        ) from error


def _evaluate(node: ast.expr, functions: Mapping[str, Callable[..., object]], text: str) -> object:
    """Evaluate a literal, or a call of a known function with such values."""
    if not isinstance(node, ast.Call):
        return _evaluate_literal(node, text)
    if not isinstance(node.func, ast.Name) or node.func.id not in functions:
        found = ast.unparse(node.func)
        similar = _similar_name(found)
        remedy = f"Did you mean {similar}?" if similar else "Check its spelling."
        raise StrategyError(
            f"Unknown name {found!r} in the strategy {text!r}. {remedy} The transforms are "
            f"{', '.join(TRANSFORMS)}. The recipes are {', '.join(RECIPE_NAMES)}."
        )
    function = functions[node.func.id]
    arguments = [_evaluate(argument, functions, text) for argument in node.args]
    keywords = {str(k.arg): _evaluate(k.value, functions, text) for k in node.keywords}
    signature = signature_of(function)
    try:
        bound = signature.bind(*arguments, **keywords)
    except TypeError as error:
        expected_call = f"{node.func.id.replace('_', '-')}({', '.join(signature.parameters)})"
        raise StrategyError(
            f"The strategy {text!r} has wrong arguments: {error}. Write {expected_call}."
        ) from error
    return function(*bound.args, **bound.kwargs)


def _evaluate_literal(node: ast.expr, text: str) -> object:
    try:
        return ast.literal_eval(node)
    except (ValueError, TypeError) as error:
        raise StrategyError(
            f"{ast.unparse(node)!r} in the strategy {text!r} is not a transform, a number or a "
            "quoted string. Write, for example, chain(Every(8), Reduce(), Outer(1.0))."
        ) from error
