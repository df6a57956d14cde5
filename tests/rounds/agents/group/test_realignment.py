"""A realignment copies drifted tensors with their optimizer state, and hides no real change."""

import pytest
import torch

from coterie.cluster.transport.control import messages

ORDER = messages.Realign(group_version=1, source="a", targets=("b",), tensors={0: 1e-4})


def drifted_pair(env, factor, **fields):
    group = env.pair()
    group.send(env.block(1, 1, 16, **fields))
    worker = group.workers["b"]
    worker.learner.load_vector(worker.learner.vector() * factor)
    if worker.global_params_N is not None:
        worker.global_params_N *= factor
    for state in worker.learner.optimizer.state.values():
        state["exp_avg"] *= factor
    return group


def are_equal(group, index):
    """Return whether a parameter is equal on both agents, and whether its momentum is."""
    learners = [each.learner for each in group.workers.values()]
    parameters = [each.trained.parameters[index] for each in learners]
    states = [each.optimizer.state[p] for each, p in zip(learners, parameters, strict=True)]
    return torch.equal(*parameters), torch.equal(*(each["exp_avg"] for each in states))


def test_only_the_named_tensors_and_their_optimizer_state_are_copied(env):
    group = drifted_pair(env, 1 + 1e-5)
    group.send(ORDER)
    assert [are_equal(group, index) for index in (0, 1)] == [(True, True), (False, False)]


def test_agents_with_local_steps_keep_their_optimizers(env):
    group = drifted_pair(env, 1 + 1e-5, strategy="chain(Every(2), Reduce(), Outer(1.0))", every=2)
    group.send(ORDER)
    assert are_equal(group, 0) == (True, False)
    assert group.workers["b"].has_global_params()


def test_a_tensor_that_has_really_changed_since_the_check_is_not_copied(env):
    group = drifted_pair(env, 1.001)
    group.send(ORDER)
    assert are_equal(group, 0) == (False, False)


@pytest.mark.parametrize("survivor", "ab")
def test_an_aborted_realignment_continues_in_the_next_group(env, survivor):
    group = drifted_pair(env, 1 + 1e-5)
    group.send(ORDER, survivor)
    group.abort(survivor)
    group.send(env.membership(2, survivor, at_once=True), survivor)
    assert group.sent_by(survivor, messages.GroupFormed)[-1].group_version == 2
