"""Selects the lines to show when every agent runs the same script and prints much the same."""

from __future__ import annotations

import re
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field

MAX_HELD_LINES = 2000  # for each agent
_NUMBER = re.compile(r" *-?\d[\d.]*")  # Times and training losses differ between agents.


@dataclass(frozen=True)
class _Line:
    text: str
    round: int
    pattern: int  # the hash of the text without its numbers
    count: int  # of this agent's lines with that pattern in this round


@dataclass
class _Counts:
    round: int = -1
    by_pattern: Counter[int] = field(default_factory=Counter)

    def enter(self, number: int) -> Counter[int]:
        if number != self.round:
            self.round, self.by_pattern = number, Counter()
        return self.by_pattern


class ShownOutput:
    """Holds each agent's lines, so that a successor can add those that a lost agent never printed.

    >>> output = ShownOutput()
    >>> output.hold("a", 5, ["loss 0.31"])
    >>> output.hold("b", 5, ["loss 0.29", "accuracy 0.9"])
    >>> output.release("a"), output.release("b")
    (['loss 0.31'], ['accuracy 0.9'])
    """

    def __init__(self) -> None:
        self._held = defaultdict[str, deque[_Line]](deque)
        self._printed = defaultdict[str, _Counts](_Counts)
        self._shown = _Counts()
        self._shown_by = ""  # the agent that has begun the newest round on the screen

    def hold(self, name: str, round_number: int, lines: list[str]) -> None:
        """Add lines that an agent has printed after a round."""
        counts = self._printed[name].enter(round_number)
        held = self._held[name]
        while held and (len(held) > MAX_HELD_LINES or held[0].round < self._shown.round):
            held.popleft()
        for text in lines:
            pattern = hash(_NUMBER.sub("", text))
            counts[pattern] += 1
            held.append(_Line(text, round_number, pattern, counts[pattern]))

    def release(self, name: str) -> list[str]:
        """Return an agent's held lines, except those that another agent has shown."""
        return [line.text for line in self._held.pop(name, ()) if self._admit(name, line)]

    def _admit(self, name: str, line: _Line) -> bool:
        if line.round < self._shown.round and name != self._shown_by:
            return False
        if line.round != self._shown.round:
            self._shown_by = name
        counts = self._shown.enter(line.round)
        is_new = line.count > counts[line.pattern]
        counts[line.pattern] += is_new
        return is_new
