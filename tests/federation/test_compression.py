import json

import pytest
import torch
from torch import nn

import coterie
from coterie.errors import StrategyError
from coterie.federation.messages import FROM_GUEST, FinalModel, Refusal, decode, encode
from coterie.federation.shared_values import from_bytes
from tests.support.federations import SmallFederation, small_task
from tests.support.refusals import refusal

TOP_K = "chain(ErrorFeedback(TopK(0.25)), Reduce())"
CODECS = ["Fp16()", "Int8()", "Int4()", "Sign()", "Stochastic()", "TopK(0.2)", "ChunkTopK(64, 8)"]
CODECS += ["RandomK(0.5)", "PowerSGD(1)"]


def wide_net():
    return nn.Sequential(nn.Linear(4, 24), nn.BatchNorm1d(24), nn.Tanh(), nn.Linear(24, 2))


def compressed(strategy=TOP_K, **settings):
    return SmallFederation(job={"strategy": strategy}, **settings)


def with_payload(change):
    def changed(data):
        update = decode(FROM_GUEST, data)
        return encode(update.model_copy(update={"payload": change(update.payload)}))

    return changed


@pytest.mark.parametrize("codec", CODECS)
def test_fewer_bytes_are_sent_and_reported_and_the_model_still_trains(codec):
    run = compressed(f"chain(ErrorFeedback({codec}), Reduce())", guests=2, model=wide_net)
    sizes, full_bytes = [], 4 * run.owner.layout.size
    for name in run.link.guests:
        run.change_answers(name, with_payload(lambda data: sizes.append(len(data)) or data))
    results = run.play(5)
    assert sum(result.bytes_up for result in results) == sum(sizes) < 0.7 * 10 * full_bytes
    assert results[0].bytes_down == 2 * full_bytes
    assert run.owner.score(run.state)["accuracy"] > 0.85


@pytest.mark.parametrize("codec", CODECS)
def test_what_is_decoded_and_the_residual_add_up_to_the_updates(codec):
    run = compressed(f"chain(ErrorFeedback({codec}), Reduce())", model=wide_net)
    uploads, num = run.owner.trainer.uploads, run.owner.layout.num_parameters
    updates, received, feedback = torch.randn(3, run.owner.layout.size), [], None
    updates[:, num:] *= 1e9  # statistics are exact, whatever their scale
    for number, update_N in enumerate(updates):
        payload, feedback = uploads.encode(update_N, number, feedback)
        received.append(uploads.decode(payload, number))
        assert torch.equal(received[-1][num:], update_N[num:])
    assert torch.allclose(sum(received)[:num] + feedback[0], updates.sum(0)[:num], atol=1e-5)


@pytest.mark.parametrize("codec", CODECS)
def test_arbitrary_bytes_give_a_vector_of_the_right_size_or_a_refusal(codec):
    uploads = compressed(f"chain({codec}, Reduce())", model=wide_net).owner.trainer.uploads
    for size in (0, 1, uploads.num_bytes - 1, uploads.num_bytes + 4):
        with pytest.raises(Refusal):
            uploads.decode(bytes(size), 1)
    noise = torch.randint(256, (20, uploads.num_bytes), generator=torch.Generator().manual_seed(0))
    for payload in (*(bytes(row.tolist()) for row in noise), b"\xff" * uploads.num_bytes):
        try:
            assert uploads.decode(payload, 1).shape == (uploads.layout.size,)
        except Refusal as error:
            assert error.is_strike  # noqa: PT017


def test_the_residual_of_an_update_that_did_not_count_is_dropped():
    refused, absent = compressed(guests=3), compressed(guests=3)
    for run in (refused, absent):
        run.play()
    honest = refused.link.answer_of
    refused.change_answers("guest-0", with_payload(lambda data: b"\xff" * len(data)))
    absent.roster.leave("guest-0", "left")
    assert refused.play()[0].guests == absent.play()[0].guests == {"guest-1", "guest-2"}
    refused.link.answer_of = honest
    absent.roster.join("guest-0")
    assert torch.equal(refused.values_after(2), absent.values_after(2))


def test_attackers_use_the_codec_and_a_robust_rule_withstands_them():
    attacks = {"attacks": {"guest-0": "sign-flip", "guest-1": "nan"}}
    run = compressed("all-reduce-int8", guests=6, rule="median", simulation=attacks)
    assert "guest-0" in run.play(15)[0].clipped
    assert {(e["member"], e["expected"]) for e in run.events("offence")} == {
        ("guest-1", "finite values")
    }
    assert run.owner.score(run.state)["accuracy"] > 0.85


def test_guest_level_privacy_clips_what_was_decoded_and_hides_the_traffic():
    privacy = {"epsilon": 8, "noise": 2.0, "clip": 0.01}
    run, terms = compressed("chain(Fp16(), Reduce())", privacy=privacy), []
    run.change_answers("guest-0", with_payload(lambda data: b"\x70" * len(data)))
    for name in list(run.link.guests)[1:]:
        run.change_answers(name, lambda data: None)
    release = run.rounds._noise.release
    run.rounds._noise.release = lambda sum_N: terms.append(sum_N) or release(sum_N)
    (result,) = run.play()
    assert 0.99 < torch.tensor(terms[0]).double().norm() / 2**24 <= 1
    assert (result.bytes_up, result.bytes_down) == (0, 0)


def test_a_repeated_private_round_sends_the_same_packet():
    run = compressed(privacy={"epsilon": 8, "unit": "record", "noise": 4})
    run.play()
    request, guest = run.rounds._orders(["guest-0"])["guest-0"], run.link.guests["guest-0"]
    assert guest.answer(request).payload == guest.answer(request).payload


@pytest.mark.parametrize("settings", [{"algorithm": "scaffold"}, {}])
def test_downloads_are_rounded_but_the_final_model_is_exact(settings):
    run, exact = SmallFederation(download="fp16", **settings), SmallFederation(**settings)
    assert exact.play()[0].bytes_down - run.play()[0].bytes_down == 5 * 2 * run.owner.layout.size
    assert torch.allclose(run.values_after(3), exact.values_after(3), atol=2e-3)
    next(run.rounds.hand_out_model())
    final = run.roster.outbox[0][1]
    assert isinstance(final, FinalModel)
    assert torch.equal(from_bytes(final.payload), run.state.values_N)


@pytest.mark.parametrize(
    ("strategy", "settings", "text"),
    [
        ("diloco-int8(4)", {}, refusal("federation/strategy")),
        ("chain(Int8(), Reduce(weighted=False))", {}, refusal("federation/strategy")),
        (TOP_K, {"rule": "median"}, refusal("federation/sparse")),
        (TOP_K, {"privacy": {"epsilon": 8}}, refusal("guest-privacy/feedback")),
    ],
)
def test_what_cannot_be_right_is_refused(strategy, settings, text):
    with pytest.raises(StrategyError, match=text):
        compressed(strategy, **settings)


@pytest.mark.parametrize("strategy", [TOP_K, "power-sgd(1)"])
def test_a_resumed_run_has_the_same_residuals_and_rates(tmp_path, strategy):
    def federate(rounds, **options):
        return coterie.federate(
            small_task(),
            torch.optim.SGD,
            16,
            {"rounds": rounds},
            4,
            federation={"cohort": 2, "download": "int8"},
            strategy=strategy,
            scheduler=lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5),
            runs=tmp_path,
            show=len,
            **options,
        )

    def rounds_of(result):
        events = map(json.loads, (result.folder / "events.jsonl").read_text().splitlines())
        keys = ("round", "lr", "loss", "bytes_up", "bytes_down")
        return [[event[key] for key in keys] for event in events if event["kind"] == "round"]

    whole, resumed = federate(6), federate(6, resume=federate(3).folder)
    assert rounds_of(whole) == rounds_of(resumed)
    assert whole.summary["metrics"] == resumed.summary["metrics"]
