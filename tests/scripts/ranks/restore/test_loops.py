"""Values that Python holds for an unfinished expression are noticed."""

import sys

import pytest

from coterie.scripts.ranks.restore.loops import holds_results


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("total += train()", True),
        ("total = min(total, train())", True),
        ("state['total'] += train()", True),
        ("losses = [train() for _ in range(1)]", True),
        ("loss = sum(train() for _ in range(1))", True),
        ("total = train(total)", False),
        ("state = {'total': train()}", False),
        ("total += 1; [].append(train())", False),
        ("if total < 9:\n train()", False),
        ("while total < 1:\n total = train()", False),
        ("for _ in range(1):\n train(); [x for x in state]", False),
    ],
)
def test_unfinished_expressions(statement, expected):
    found = []

    def train(*_):
        found.append(holds_results(sys._getframe(1), {"total"}))
        return 1

    exec(statement, {"train": train, "total": 0, "state": {"total": 0}})
    assert found == [expected]
