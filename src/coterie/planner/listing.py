"""Lists agents in a sentence, by name if there are few and as a summary otherwise."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from coterie.runs.log.event_text import MAX_LISTED, join_some


def format_names(names: Collection[str]) -> str:
    """Join all names, or only the first few if there are many.

    >>> format_names(("a", "b")), format_names([f"pi-{number}" for number in range(40)])
    ('a, b', 'pi-0, pi-1, pi-2 and 37 others')
    """
    return join_some(list(names), ", ")


def format_shares(shares: Mapping[str, int]) -> str:
    """List each agent's batch size, or count the agents with each size if there are many.

    >>> format_shares({"a": 3, "b": 1})
    'a 3, b 1'
    >>> format_shares({f"pi-{number}": 1 + number // 30 for number in range(40)})
    '10 agents with 2 each, 30 agents with 1 each'
    """
    if len(shares) <= MAX_LISTED:
        return ", ".join(f"{name} {share:,}" for name, share in shares.items())
    groups = sorted(Counter(shares.values()).items(), reverse=True)
    text = ", ".join(f"{num:,} agents with {share:,} each" for share, num in groups[:MAX_LISTED])
    num_others = sum(num for _, num in groups[MAX_LISTED:])
    return text + (f", {num_others:,} agents with less" if num_others else "")
