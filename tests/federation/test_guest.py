import pytest
from torch.utils.data import TensorDataset

from coterie.federation.messages import FROM_GUEST, Refusal, SecureStep, Train, decode
from tests.support.federations import SmallFederation, samples


def test_personal_heads_serve_guests_whose_labels_are_opposite():
    plain = samples(32), samples(32, 1)
    opposite = tuple(TensorDataset(part.tensors[0], 1 - part.tensors[1]) for part in plain)
    worst = {}
    for personal in ([], ["2.*"]):
        run = SmallFederation(data={"a": plain, "b": opposite}, personal=personal)
        run.play(15)
        run.drive(run.rounds.hand_out_model())
        scores = run.rounds.guest_scores.values()
        worst[len(run.state.values_N)] = min(each["accuracy"] for each in scores)
    assert worst[15 + 8] <= 0.5 < 0.85 < worst[15]


@pytest.mark.parametrize("shares", [True, False])
def test_scores_and_losses_leave_only_if_the_terms_say_so(shares):
    run = SmallFederation(share_scores=shares, evaluate_every=2, simulation={"holdout": 0.25})
    sent = []
    run.change_answers("guest-0", lambda data: sent.append(decode(FROM_GUEST, data)) or data)
    run.play(3)
    run.drive(run.rounds.hand_out_model())
    assert [bool(message.scores) for message in sent] == [False, False, shares, shares]
    assert (sent[0].loss is not None) == shares
    assert "accuracy" in run.link.guests["guest-0"].scores


@pytest.mark.parametrize("wrong", [Train(round=1, payload=b"1234"), SecureStep()])
def test_requests_outside_the_terms_are_refused(wrong):
    with pytest.raises(Refusal):
        SmallFederation().link.guests["guest-0"].answer(wrong)
