"""A tool and a reward. Both run on the machine that starts the run."""

from __future__ import annotations

from operator import add, mul, sub
from typing import Any

OPERATIONS = {"+": add, "-": sub, "*": mul}


def calculate(a: int, operator: str, b: int) -> int:
    """Compute with two numbers.

    Args:
        a: The first number.
        operator: One of +, - and *.
        b: The second number.
    """
    # The model chooses the arguments, so they may have any type and value.
    if operator not in OPERATIONS:
        raise ValueError(f"There is no operator {operator}. Use +, - or *.")
    return OPERATIONS[operator](int(a), int(b))


def right_call(completions: list[list[dict[str, Any]]], answer: list[str]) -> list[float]:
    """Give partial credit if the calculator has returned the answer, whatever the model says."""
    return [
        0.5 * any(each["role"] == "tool" and each["content"] == expected for each in messages)
        for messages, expected in zip(completions, answer, strict=True)
    ]
