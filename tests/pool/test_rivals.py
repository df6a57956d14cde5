"""A job that starts anew after a collision does not overlap with the jobs that could repeat it."""

from types import SimpleNamespace

import pytest

from coterie.pool.rivals import find_rival


def job(number, state="queued", script="train.py", is_held=False):
    plan = SimpleNamespace(id=f"plan-{number}")
    submission = SimpleNamespace(plan=plan, folder="/project", words=["python", script])
    return SimpleNamespace(id=number, state=state, is_held=is_held, submission=submission)


@pytest.mark.parametrize(
    ("jobs", "rivals", "waiting"),
    [
        ([job(1), job(2)], {}, []),
        ([job(1), job(2, "running"), job(3)], {1: []}, [1, 3]),
        ([job(1), job(2)], {2: []}, [1]),
        ([job(1), job(2)], {1: [], 2: []}, [2]),
        ([job(1, is_held=True), job(2)], {1: []}, []),
        ([job(1), job(2, "running", "other.py"), job(3, script="other.py")], {1: []}, []),
        ([job(1), job(2, "running", "other.py")], {1: ["plan-2"]}, [1]),
    ],
)
def test_who_waits(jobs, rivals, waiting):
    active = {each.id: each for each in jobs}
    assert [j.id for j in jobs if j.state == "queued" and find_rival(j, active, rivals)] == waiting
