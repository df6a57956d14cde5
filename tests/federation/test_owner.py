import torch

from tests.support.federations import SmallFederation


def test_the_owner_fits_a_head_of_its_own_and_leaves_the_trunk():
    run = SmallFederation(personal=["2.*"])
    before, loss = run.owner.weights(run.state), run.owner.score(run.state)["test_loss"]
    run.owner.follow(run.state)
    after = run.owner.weights(run.state)
    assert [k for k in before if not torch.equal(before[k], after[k])] == ["2.weight", "2.bias"]
    assert run.owner.score(run.state)["test_loss"] < loss
