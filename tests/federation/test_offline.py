import pytest
import torch

from coterie.federation.guest import Guest
from coterie.federation.messages import Train
from coterie.federation.offline import OfflineGuest, why_not_alone
from coterie.federation.shared_values import from_bytes, to_bytes
from tests.support.federations import SmallFederation, small_job, small_task


class Twins:
    """A guest that has learned alone, and one that has not."""

    def __init__(self, num_rounds, **settings):
        owner = SmallFederation(**settings).owner
        self.payload = to_bytes(owner.first_values_N)
        self.edge, self.plain = (
            kind("ann", small_task(), True, owner.trainer) for kind in (OfflineGuest, Guest)
        )
        for _ in range(num_rounds):
            self.edge.learn_alone(Train(round=1, payload=self.payload))

    def added(self, number, counted=(0, 1.0)):
        request = Train(round=number, counted=counted, payload=self.payload)
        edge_N, self.own_N = (
            from_bytes(g.answer(request).payload) for g in (self.edge, self.plain)
        )
        return edge_N - self.own_N


def test_without_a_cut_it_answers_like_any_guest():
    assert not Twins(0).added(1).any()


def test_a_change_is_offered_until_all_of_it_has_counted():
    twins = Twins(3)
    whole_N = twins.added(2)
    assert whole_N.any()
    torch.testing.assert_close(twins.added(3), whole_N)  # the first was lost
    torch.testing.assert_close(twins.added(4, counted=(3, 0.25)), 0.75 * whole_N)
    assert not twins.added(5, counted=(4, 1.0)).any()


@pytest.mark.parametrize("bias", [50.0, float("nan")])
def test_a_change_that_does_harm_is_dropped(bias):
    twins = Twins(3)
    twins.edge.change_N[-1] = bias
    assert not twins.added(2).any()


def test_a_long_change_is_sent_in_parts():
    twins = Twins(100, local_steps=1)
    assert float(twins.added(2).norm() / twins.own_N.norm()) == pytest.approx(10, rel=1e-3)
    assert twins.added(3, counted=(2, 1.0)).any()


def test_nothing_is_learned_alone_that_would_break_a_promise():
    assert not why_not_alone(small_job({"guests": 5}))
    assert why_not_alone(small_job({"guests": 5, "algorithm": "scaffold"}))
    assert why_not_alone(small_job({"guests": 5}, privacy={"secure_aggregation": True}))
