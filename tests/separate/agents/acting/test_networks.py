"""Learners with networks teach one another by policies and transitions."""

from __future__ import annotations

import pytest
import torch

from coterie.training.serialization import unpack_state

SMALL = {"width": 48, "test_episodes": 2}
POLICIES = {"method": "policies"}


def expert(learner):
    """One that pushes the cart to where the pole falls."""
    exchange = learner("ann", "CartPole-v1", "ppo", POLICIES, steps=0, test_episodes=4)
    seen = 0.2 * torch.randn(1000, 4, generator=torch.Generator().manual_seed(0))
    right = torch.sigmoid(seen @ torch.tensor([1.0, 3.0, 20.0, 10.0]))
    shown = {"observations": seen, "actions": torch.stack([1 - right, right], dim=1)}
    exchange.student.place(exchange.student.imitate(shown))
    return exchange


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["ppo", "dqn"])
def test_another_network_learns_the_policy_of_a_better_teacher_only(learner, algorithm):
    teacher = expert(learner)
    student = learner("bob", "CartPole-v1", algorithm, POLICIES, steps=0, **SMALL)
    assert "no higher" in teacher.learn(student.teach()[0])[0].reason
    (event,) = student.learn(teacher.teach()[0])
    assert event.gain > 100


@pytest.mark.parametrize("world", [("CartPole-v1", "dqn"), ("Pendulum-v1", "sac")])
@pytest.mark.parametrize("is_kept", [True, False])
def test_only_transitions_that_are_kept_enter_the_replay(learner, world, is_kept):
    teacher, student = (
        learner(name, *world, {"method": "transitions"}, **SMALL).student for name in ("ann", "bob")
    )
    before, kept = student.vector(), student.snapshot()
    assert teacher.transitions()["priority"].std() > 0
    student.absorb(teacher.transitions())
    if not is_kept:
        student.restore(kept)
    assert torch.equal(before, student.vector()) != is_kept
    student.step()
    state = unpack_state(student.files()["bob/state.safetensors"])
    assert state["private"]["collected"]["replay"]["num_added"] == (600 if is_kept else 400)
    assert len(student.transitions()["priority"]) == (200 if is_kept else 400)  # only its own
