from typing import get_args

import pytest
import torch
from torch import nn

from coterie.config.federation import Rule
from coterie.federation.messages import FROM_GUEST, decode, encode
from coterie.federation.shared_values import from_bytes, to_bytes
from tests.support.bad_replies import BAD_REPLIES, spoil
from tests.support.federations import SmallFederation, samples

SIX = {f"guest-{number}": samples(8, number) for number in range(6)}  # Krum needs five


@pytest.mark.slow
@pytest.mark.parametrize("rule", get_args(Rule))
def test_each_of_16_bad_replies_costs_its_own_update_and_nothing_else(rule):
    without = SmallFederation(data=SIX, rule=rule)
    without.roster.leave("guest-3", "left")
    expected_N, layout = without.values_after(1), without.owner.layout.whole
    assert len(BAD_REPLIES) == 16
    for kind in BAD_REPLIES:
        run = SmallFederation(data=SIX, rule=rule)
        run.change_answers("guest-3", lambda data, kind=kind: spoil(kind, data, layout))
        assert torch.equal(run.values_after(1), expected_N), kind
        (offence,) = run.events("offence")
        assert offence["member"] == "guest-3"
        assert all(offence[key] for key in ("field", "expected", "found"))


def test_a_value_that_is_not_finite_is_named_by_its_parameter():
    run = SmallFederation()
    run.change_answers("guest-0", lambda data: spoil("one NaN", data, run.owner.layout.whole))
    run.play()
    assert run.events("offence")[0]["reason"] == "2.bias: expected finite values, found nan"


def test_weights_and_lengths_are_capped():
    attacks = {"guest-0": "huge-weight", "guest-1": "sign-flip"}
    (result,) = SmallFederation(10, simulation={"attacks": attacks}).play()
    assert (result.capped, result.clipped) == (["guest-0"], ["guest-1"])
    assert result.num_samples == 16 * (9 + 3)


def test_the_fastest_guest_does_not_say_alone_what_is_usual():
    run = SmallFederation(buffer=1, simulation={"speeds": {"guest-4": 9.0}})
    run.change_answers("guest-4", lambda d: spoil("sign flip x1000", d, run.owner.layout.whole))
    assert not any("guest-4" in result.guests for result in filter(None, run.play(8)))


@pytest.mark.parametrize("buffer", [None, 1])
def test_running_statistics_are_shared_and_cannot_be_spoiled(buffer):
    def huge_variance(data):
        update = decode(FROM_GUEST, data)
        values_N = from_bytes(update.payload)
        values_N[-4:] = 1e20
        return encode(update.model_copy(update={"payload": to_bytes(values_N)}))

    run = SmallFederation(
        model=lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2)), buffer=buffer
    )
    run.change_answers("guest-0", huge_variance)
    variance = run.values_after(8)[-4:]
    assert ((variance > 0.3) & (variance < 2) & (variance != 1)).all()


def test_of_two_guests_neither_can_blow_up_the_model():
    run = SmallFederation(2)
    for _ in range(2):
        run.change_answers("guest-0", lambda d: spoil("sign flip x1000", d, run.owner.layout.whole))
    assert list(run.play()[0].guests) == ["guest-1"]


def test_frozen_statistics_are_not_shared():
    assert (
        SmallFederation(model=lambda: nn.Sequential(nn.BatchNorm1d(4).eval())).owner.layout.size
        == 8
    )
