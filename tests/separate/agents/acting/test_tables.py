"""Learners with tables teach one another, where returns do not fall."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from coterie.knowledge import KnowledgeUpdate
from coterie.knowledge.experience_sharing import select_top_priority
from coterie.separate.agents.acting.tables import rows_of, steps_of

CLIFF = ("CliffWalking-v1", "q-learning")
METHODS = ["tables", "transitions"]


def lake(row):
    options = {"name": "FrozenLake-v1", "desc": [row], "is_slippery": False}
    return {"call": "coterie.tasks.environments.native:Grids", "with": options}, "q-learning"


def test_a_beginner_takes_the_table_of_an_expert_who_keeps_it(learner):
    expert = learner("ann", *CLIFF, {"method": "tables"}, steps=15, rate=1.0)
    beginner = learner("bob", *CLIFF, {"method": "tables"})
    assert beginner.student.score()["return"] <= -200
    expert.learn(beginner.teach()[0])
    beginner.learn(expert.teach()[0])
    assert beginner.student.score()["return"] == expert.student.score()["return"] == -13


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("acceptance", ["held-out", "open"])
def test_the_test_keeps_out_what_holds_only_in_the_mirrored_world(learner, method, acceptance):
    teacher = learner("ann", *lake("GFSFH"), {"method": method}, steps=10, exploration=1.0)
    receiver = learner("bob", *lake("HFSFG"), {"method": method, "acceptance": acceptance})
    before = receiver.student.snapshot()
    (event,) = receiver.learn(teacher.teach()[0])
    assert receiver.student.score()["return"] == (acceptance == "held-out")
    assert (receiver.student.num_test_steps > 0) == (acceptance == "held-out")
    if acceptance == "held-out":
        assert "would change by -1" in event.reason
        assert all(map(torch.equal, before, receiver.student.snapshot()))


def test_under_a_limit_the_transitions_of_the_highest_error_are_sent(learner):
    teacher = learner("ann", *CLIFF, {"method": "transitions", "max_bytes": 1024})
    (data,), _ = teacher.teach()
    sent, own = KnowledgeUpdate.from_bytes(data).arrays, teacher.student.transitions()
    is_sent = torch.isin(own["moves"], sent["moves"])
    assert 1000 < len(data) <= 1024
    assert own["priority"][is_sent].min() >= own["priority"][~is_sent].max()


def test_the_rows_that_are_sent_are_repeated_in_place_of_the_others(learner):
    sharing = {"method": "transitions", "max_bytes": 1024, "acceptance": "open"}
    teacher, receiver = (learner(name, "Taxi-v4", "q-learning", sharing, 5) for name in "ab")
    receiver.learn(teacher.teach()[0])
    own = select_top_priority(teacher.student.transitions(), 50)  # more than fit
    assert own["num_repeats"].sum() < receiver.student.visits().sum() - 1000 <= 1000


@pytest.mark.parametrize(("steps", "num_episodes"), [("auto", 5), (1, 2), (10**6, 20)])
def test_a_test_plays_the_episodes_that_fit_into_its_steps(learner, steps, num_episodes):
    student = learner("ann", *CLIFF, {"method": "tables", "test_steps": steps}).student
    assert len(student.held_out()) == num_episodes
    assert student.num_test_steps == 200 * num_episodes


def test_shorter_episodes_make_more_of_them_but_not_within_a_comparison(learner):
    student = learner("ann", *lake("SFG"), {"method": "tables"}).student
    before, kept = student.held_out(), student.vector()
    student.place(kept + torch.eye(len(kept))[-1])  # another choice, at the goal
    assert len(before) == len(student.held_out()) == 5
    student.step()
    assert len(student.held_out()) == 20


@pytest.mark.parametrize(("method", "column"), [("tables", "entries"), ("transitions", "moves")])
def test_updates_of_other_tables_change_nothing(learner, method, column):
    sharing = {"method": method, "acceptance": "open"}
    receiver = learner("bob", *CLIFF, sharing)
    before = receiver.student.vector()
    (event,) = receiver.learn(learner("ann", *lake("SFG"), sharing).teach()[0])
    assert "are for observations (3,) and 4 choices" in event.reason
    update = KnowledgeUpdate.from_bytes(learner("cid", *CLIFF, sharing).teach()[0][0])
    wrong = replace(update, arrays={**update.arrays, column: update.arrays[column] + 10**6})
    reason = receiver.learn([wrong.to_bytes()])[0].reason
    assert {"tables": "outside the table", "transitions": "do not fit a table"}[method] in reason
    assert torch.equal(before, receiver.student.vector())


def test_a_learner_goes_on_from_its_files(learner):
    first, second = (learner("ann", *CLIFF, {"method": "tables"}, n).student for n in (2, 0))
    first.held_out()
    second.resume(first.files())
    assert first.step() == second.step()
    assert all(map(torch.equal, first.snapshot(), second.snapshot()))
    assert first.num_test_steps == second.num_test_steps


SHAPE = (1_000_000, 6)
SLIP, GOAL = (999_999, 5, -0.5, 0, False), (999_999, 5, 1.0, 999_998, True)


@pytest.mark.parametrize(("steps", "num_rows"), [([], 0), ([GOAL, *[SLIP] * 600, GOAL], 4)])
def test_merging_loses_no_step_and_no_error(steps, num_rows):
    rows = rows_of(steps, [-1.0] * len(steps), SHAPE)
    assert len(rows["moves"]) == num_rows
    assert rows["priority"].sum() == len(steps)
    assert sorted(steps_of(rows, SHAPE)) == sorted(steps)


def test_outcomes_of_one_choice_take_turns():
    rows = rows_of([SLIP] * 4 + [GOAL] * 2, [1.0] * 6, SHAPE)
    assert list(steps_of(rows, SHAPE)) == [SLIP, GOAL, SLIP] * 2
