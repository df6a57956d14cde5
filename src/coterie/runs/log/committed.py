"""Merges `committed` events without losing which round has trained on which samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from coterie.leases import Span, count_positions, split_spans

SEVERAL_AGENTS = "*"

Event = Mapping[str, Any]


class CommittedRounds(NamedTuple):
    """The samples of a `committed` event. The event's reference explains `parts`."""

    last_round: int
    spans: Sequence[Span]
    parts: Sequence[Sequence[int]] = ()

    @classmethod
    def of(cls, event: Event) -> CommittedRounds:
        """Read an event, which may be a merged one."""
        spans = [(start, stop) for lease in event["leases"].values() for start, stop in lease]
        return cls(event.get("last_round", 0), spans, event.get("parts", ()))

    def up_to(self, resumed_round: float) -> CommittedRounds | None:
        """Return what a resume from this round leaves, or None if it undoes everything.

        >>> CommittedRounds(14, [(0, 30)], [(3, 1, 8), (1, 1, 6)]).up_to(12)
        CommittedRounds(last_round=12, spans=((0, 16),), parts=[(2, 1, 8)])
        """
        if self.last_round <= resumed_round:
            return self
        last_round = self.last_round
        parts = list(self.parts)
        num_kept = count_positions(self.spans)
        while parts and last_round > resumed_round:
            count, num_rounds, num_samples = parts.pop()
            num_undone = min(count, int(-((resumed_round - last_round) // num_rounds)))
            last_round -= num_undone * num_rounds
            num_kept -= num_undone * num_samples
            if num_undone < count:
                parts.append((count - num_undone, num_rounds, num_samples))
        if not parts:
            return None
        return CommittedRounds(last_round, split_spans(self.spans, num_kept)[0], parts)


def is_continued_by(earlier: Event, later: Event) -> bool:
    """Return whether two consecutive events can be merged."""
    is_alike = all(earlier.get(name) == later.get(name) for name in ("term", "data_epoch"))
    return is_alike and _first_end(later) > earlier["last_round"]


def merge_committed(events: Sequence[Event]) -> dict[str, Any]:
    """Return the `leases` and `parts` of consecutive events. Repeated samples stay repeated.

    >>> first = {"last_round": 1, "leases": {"a": [[0, 3]], "b": [[3, 4]]}}
    >>> merge_committed([first, {"last_round": 2, "leases": {"a": [[3, 7]]}}])
    {'leases': {'*': [[0, 4], [3, 7]]}, 'parts': [[2, 1, 4]]}
    """
    spans: list[list[int]] = []
    parts: list[list[int]] = []
    previous_round = _first_end(events[0]) - 1
    for event in events:
        last_round, own_spans, own_parts = CommittedRounds.of(event)
        for start, stop in own_spans if own_parts else sorted(own_spans):
            if spans and spans[-1][1] == start:
                spans[-1][1] = stop
            else:
                spans.append([start, stop])
        (count, num_rounds, size), *rest = own_parts or [(1, 1, count_positions(own_spans))]
        first = (1, _first_end(event) - previous_round, size)
        for part in (first, (count - 1, num_rounds, size), *rest):
            if parts and parts[-1][1:] == list(part[1:]):
                parts[-1][0] += part[0]
            elif part[0]:
                parts.append(list(part))
        previous_round = last_round
    names = {name for event in events for name in event["leases"]}
    return {"leases": {names.pop() if len(names) == 1 else SEVERAL_AGENTS: spans}, "parts": parts}


def _first_end(event: Event) -> int:
    """Return the `last_round` of the first event that was merged into this one."""
    parts = event.get("parts") or [(1, 0, 0)]
    total = sum(count * num_rounds for count, num_rounds, _ in parts)
    return int(event["last_round"] - total + parts[0][1])
