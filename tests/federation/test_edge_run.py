from types import SimpleNamespace

import pytest
import torch

from coterie.config.guest_data import GuestDataFile
from coterie.federation.edge_run import EdgeRun, OfflineGuest, why_not_alone
from coterie.federation.guest import Guest
from coterie.federation.messages import FinalModel, Train
from coterie.federation.own_data import OwnData
from coterie.federation.shared_values import from_bytes, to_bytes
from coterie.runs.checkpoints import checkpoint
from coterie.runs.log.event_log import read
from tests.support.federations import SmallFederation, small_job, small_task

MODULE = SmallFederation.__module__
CUT = [False] * 5  # whether it is connected, each time that it waits


def take_part(terms, folder, script):
    """The last answer, and the model to serve."""

    def receive(while_waiting):
        while script:
            if not isinstance(step := script.pop(0), bool):
                return step
            while_waiting(step)
        raise KeyboardInterrupt

    file = GuestDataFile(train={"call": f"{MODULE}:samples", "with": {"num": 80}})
    run = EdgeRun("ann", OwnData(file, terms, terms.job_at(".")), [MODULE], folder, len)
    sent = [None]
    with pytest.raises(KeyboardInterrupt):
        run.take_part(SimpleNamespace(join=id, receive=receive, send=sent.append))
    return sent[-1], checkpoint.load(folder).files["model.safetensors"]


@pytest.mark.parametrize("personal", [[], ["2.*"]])
def test_it_learns_alone_also_across_restarts_and_reconciles(tmp_path, personal):
    owner = SmallFederation(personal=personal).owner
    terms, payload = owner.terms(), to_bytes(owner.first_values_N)
    first, later = (Train(ticket=n, round=n, payload=payload) for n in (1, 9))
    _, waited = take_part(terms, tmp_path / "restarts", [first, True, True])
    _, learned = take_part(terms, tmp_path / "restarts", [*CUT])
    assert learned != waited
    answer, _ = take_part(terms, tmp_path / "restarts", [later])
    assert answer == take_part(terms, tmp_path / "stays", [first, *CUT, later])[0]
    assert answer != take_part(terms, tmp_path / "uncut", [first, True, later])[0]
    events = read(tmp_path / "stays" / "events.jsonl")
    assert [event["used"] for event in events if event["kind"] == "reconciled"] == [True]
    final = FinalModel(ticket=10, payload=payload)
    assert take_part(terms, tmp_path / "stays", [final, *CUT])[1] == waited


def test_it_trains_offline_with_compression_and_outlasts_a_change_of_it(tmp_path):
    run = SmallFederation(job={"strategy": "all-reduce-int8"}, download="int8")
    terms, first = run.owner.terms(), run.rounds._orders(["ann"])["ann"]
    later = first.model_copy(update={"ticket": 9, "round": 9})
    answer, _ = take_part(terms, tmp_path / "cut", [first, *CUT, later])
    assert len(answer.payload) == run.owner.trainer.uploads.num_bytes
    assert answer != take_part(terms, tmp_path / "uncut", [first, later])[0]
    exact = Train(ticket=10, round=10, payload=to_bytes(run.owner.first_values_N))
    answer, _ = take_part(SmallFederation().owner.terms(), tmp_path / "cut", [*CUT, exact])
    assert len(answer.payload) == len(exact.payload)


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
