"""Chooses the costly tests that are worth a limited time."""

from collections import Counter
from dataclasses import dataclass

CHANGE_SHARE = 0.75  # The rest goes to the oldest results, because no record shows every cause.
MIN_COST_S = 0.02


@dataclass(frozen=True)
class Candidate:
    """A case, with those of its files that have changed since it last passed."""

    name: str
    cost_s: float
    changed_files: frozenset[str] = frozenset()
    passed_s: float = 0.0

    @property
    def function(self):
        return self.name.partition("[")[0]

    @property
    def effort_s(self):
        return max(self.cost_s, MIN_COST_S)


def _by_change(candidates):
    """Rank the cases that run changed files. A file counts more if few functions run it."""
    touched = [each for each in candidates if each.changed_files]
    uses = {(each.function, each.changed_files) for each in touched}
    num_users = Counter(file for _, files in uses for file in files)
    weights = {files: sum(1 / num_users[file] for file in sorted(files)) for _, files in uses}
    return sorted(touched, key=lambda each: each.effort_s / weights[each.changed_files])


def choose(candidates, budget_s):
    """Name the cases that run a change, and then those that passed longest ago."""
    by_age = sorted(candidates, key=lambda each: each.passed_s)
    chosen = set()
    spent_s = 0.0
    for ranking, limit_s in (_by_change(by_age), CHANGE_SHARE * budget_s), (by_age, budget_s):
        for each in ranking:
            if each.name not in chosen and spent_s + each.effort_s <= limit_s:
                chosen.add(each.name)
                spent_s += each.effort_s
    return chosen
