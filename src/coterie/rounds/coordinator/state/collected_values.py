"""Collects a value from each script, such as its part of a training metric."""

from __future__ import annotations

from collections.abc import Iterable

MAX_RESULTS = 256  # that are kept for repeated and late requests


class CollectedValues:
    """Gives every script that requests a key the same JSON list.

    >>> values = CollectedValues()
    >>> values.add("loss", "b", "2", awaited="ab"), values.add("loss", "a", "1", awaited="ab")
    ({}, {'b': '[1,2]', 'a': '[1,2]'})
    """

    def __init__(self) -> None:
        self._open: dict[str, dict[str, str]] = {}
        self._results: dict[str, str] = {}

    def add(self, key: str, name: str, value: str, awaited: Iterable[str]) -> dict[str, str]:
        """Add an agent's value, and return the responses that are due, by agent."""
        if key in self._results:
            return {name: self._results[key]}
        values = self._open.setdefault(key, {})
        values[name] = value
        if set(awaited) - values.keys():
            return {}
        if len(self._results) >= MAX_RESULTS:
            del self._results[next(iter(self._results))]
        self._results[key] = f"[{','.join(values[each] for each in sorted(values))}]"
        return dict.fromkeys(self._open.pop(key), self._results[key])
