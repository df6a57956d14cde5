import json
import random
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import coterie
from coterie.errors import CoterieError
from coterie.federation.messages import SecureStep
from coterie.federation.private_rounds import Suspects
from coterie.runs.checkpoints import checkpoint
from coterie.sync.privacy import mechanism
from tests.support.federations import SmallFederation, net, samples, small_task

GUEST, SECURE = {"epsilon": 8}, {"secure_aggregation": True}
RECORD = {"epsilon": 8, "unit": "record"}
FOUR_ROUNDS = {"epsilon": 2, "noise": 4}


@pytest.fixture
def no_noise(monkeypatch):
    monkeypatch.setattr(mechanism, "secret_normal", lambda size: 0.0)


def data_of(names):
    return {name: samples(seed=ord(name)) for name in names}


def change_step(federation, names, phase, change):
    """Change what some guests send in a phase of each secure sum, counted from 1."""
    honest, phases = federation.link.answer_of, {}

    def answer_of(name, request):
        phases[name] = phases[name] + 1 if isinstance(request, SecureStep) else 0
        data = honest(name, request)
        return change(data) if name in names and phases[name] == phase else data

    federation.link.answer_of = answer_of


def federate(runs, privacy, rounds, **options):
    until = {"rounds": rounds}
    options |= {"privacy": privacy, "runs": runs, "show": len}
    return coterie.federate(small_task(), torch.optim.SGD, 16, until, data_of("abc"), **options)


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [GUEST, RECORD, GUEST | SECURE, RECORD | SECURE])
def test_but_for_the_noise_it_is_the_plain_mean(no_noise, privacy):
    found = SmallFederation(data=data_of("abc"), privacy=privacy | {"clip": 10}).values_after(3)
    torch.testing.assert_close(found, SmallFederation(data=data_of("abc")).values_after(3))


@pytest.mark.parametrize("privacy", [GUEST, RECORD, GUEST | SECURE])
def test_the_jobs_seed_does_not_repeat_the_noise(privacy):
    first, second = (SmallFederation(data=data_of("abc"), privacy=privacy) for _ in range(2))
    assert (first.values_after(1) - second.values_after(1)).norm() > 0.01


def test_a_guest_that_does_not_clip_moves_the_model_by_one_share_at_most(no_noise):
    federation = SmallFederation(data=data_of("abcd"), privacy=GUEST)
    before = federation.state.values_N
    huge = torch.full_like(before, 1e6).numpy().tobytes()
    federation.change_answers("a", lambda data: data[: -len(huge)] + huge)
    for name in "bcd":
        federation.change_answers(name, lambda data: None)
    assert (federation.values_after(1) - before).norm().item() == pytest.approx(1 / 4, rel=1e-4)


def test_nothing_but_the_model_depends_on_who_was_drawn(monkeypatch):
    def traces(cohort):
        monkeypatch.setattr(mechanism, "poisson_sample", lambda size, rate: cohort)
        federation, headers = SmallFederation(privacy=GUEST | {"noise": 5}, cohort=2), []
        federation.change_answers("guest-0", lambda data: headers.append(data) or data)
        results, state = federation.play(2), {**vars(federation.state), "values_N": None}
        sent = [json.loads(data.partition(b"\n")[0]) for data in headers]
        assert all((m["loss"], m["scores"], m["num_samples"]) == (None, {}, 1) for m in sent)
        assert not sent or sent[1]["ticket"] - sent[0]["ticket"] != len(cohort)
        return results, state, federation._events, federation.rounds.ledger()

    assert traces([]) == traces([0]) == traces([0, 2, 3])


@pytest.mark.parametrize("phase", range(5))
def test_the_secure_mean_is_that_of_those_who_stayed(phase):
    federation = SmallFederation(data=data_of("abcd"), privacy=SECURE)
    change_step(federation, "b", phase, lambda data: None)
    plain = SmallFederation(data=data_of("abcd" if phase == 4 else "acd"))
    torch.testing.assert_close(federation.values_after(1), plain.values_after(1))


@pytest.mark.slow
@pytest.mark.parametrize("phase", range(1, 5))
def test_garbage_in_any_phase_neither_spoils_nor_stalls_secure_rounds(phase):
    federation = SmallFederation(data=data_of("abcde"), privacy=SECURE)
    change_step(federation, "b", phase, lambda data: data[:-8] + random.Random(0).randbytes(8))
    federation.play(16)
    assert federation.state.round >= 6
    assert federation.state.values_N.norm() < 5
    assert {event["member"] for event in federation.events("offence")} <= {"b"}


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["guest", "record"])
def test_a_run_stops_at_its_budget_although_a_checkpoint_was_lost(tmp_path, unit):
    folder = federate(tmp_path, FOUR_ROUNDS | {"unit": unit}, 2).folder
    Path(checkpoint.newest_checkpoint(folder), "model.safetensors").write_bytes(b"")
    result = federate(tmp_path, FOUR_ROUNDS | {"unit": unit}, 9, resume=folder)
    assert (result.exit_code, result.summary["rounds"]) == (0, 3)
    assert 1.99 < result.summary["privacy"]["epsilon"] <= 2


@pytest.mark.parametrize("unit", ["guest", "record"])
def test_a_run_cannot_resume_without_its_ledgers(tmp_path, unit):
    folder = federate(tmp_path, FOUR_ROUNDS | {"unit": unit}, 1).folder
    next(folder.glob("*privacy.json")).unlink()
    with pytest.raises(CoterieError, match="missing or older"):
        federate(tmp_path, FOUR_ROUNDS | {"unit": unit}, 2, resume=folder)


def test_a_run_fails_if_its_guests_have_no_budget_for_the_first_round(tmp_path, monkeypatch):
    monkeypatch.setattr("coterie.sync.privacy.ledger.LedgerFile.allows", lambda *_: False)
    result = federate(tmp_path, FOUR_ROUNDS | {"unit": "record"}, 2)
    assert result.exit_code
    assert "`max_epsilon`" in result.summary["error"]


def test_simulated_records_cannot_move_to_a_guest_with_a_new_ledger(tmp_path):
    privacy = FOUR_ROUNDS | {"unit": "record"}
    first, second = (SmallFederation(guests=[name], privacy=privacy) for name in "ab")
    with pytest.raises(CoterieError, match="Keep the guests"):
        second.link.open(tmp_path, first.link.state(first.roster))


@pytest.mark.parametrize("privacy", [None, FOUR_ROUNDS | {"epsilon": 3}])
def test_a_run_cannot_resume_with_less_privacy(tmp_path, privacy):
    folder = federate(tmp_path, FOUR_ROUNDS, 1).folder
    with pytest.raises(CoterieError, match="A guarantee must hold"):
        federate(tmp_path, privacy, 2, resume=folder)


@pytest.mark.parametrize("unit", ["guest", "record"])
def test_noise_that_allows_no_round_is_refused(tmp_path, unit):
    with pytest.raises(CoterieError, match=r"costs epsilon 4\.38, .* Raise `privacy\.noise`"):
        federate(tmp_path, {"epsilon": 1, "noise": 1, "unit": unit}, 2)


def test_masks_do_not_clip_running_statistics():
    def normalised():
        return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))

    rows, labels = samples().tensors
    data = TensorDataset(rows * torch.tensor([1e-2, 1, 2e4, 1e9]) + 50, labels)
    masked, plain = (
        SmallFederation(data=dict.fromkeys("abc", data), model=normalised, privacy=privacy)
        for privacy in (SECURE, None)
    )
    torch.testing.assert_close(masked.values_after(3), plain.values_after(3), rtol=1e-3, atol=1e-3)


def late_federation(**settings):
    """Every guest needs 10 s for a round, and the deadline is 3 s."""
    speeds = dict.fromkeys("abcd", 0.001)
    settings |= {"deadline_s": 3, "simulation": {"speeds": speeds}}
    return SmallFederation(data=data_of("abcd"), privacy=GUEST | {"noise": 20}, **settings)


def test_a_missed_deadline_costs_one_round_of_the_budget(no_noise):
    federation = late_federation()
    federation.play()
    federation.link._simulation.speeds.clear()
    for _ in range(4):
        before = federation.state.values_N
        assert not torch.equal(federation.values_after(1), before)
    assert federation.rounds.ledger().num_releases == 5
    (warning,) = federation.events("warning")
    assert "Round 1 was charged to the privacy budget, although 4 of" in warning["text"]


@pytest.mark.parametrize(("cohort", "num_rounds"), [(None, 3), (2, 10)])
def test_a_deadline_that_is_too_short_stops_the_run_and_every_draw_is_charged(
    monkeypatch, cohort, num_rounds
):
    draws = []

    def draw(size, rate):
        draws.append([*range(round(size * rate))])
        return draws[-1]

    monkeypatch.setattr(mechanism, "poisson_sample", draw)
    federation = late_federation(cohort=cohort)
    with pytest.raises(CoterieError, match=r"Raise `federation\.deadline_s`"):
        federation.play(30)
    assert federation.rounds.ledger().num_releases == len(draws) == num_rounds


def test_a_shared_model_keeps_nothing_of_a_simulated_guest():
    def remembering():
        model = net()
        model.register_buffer("largest", torch.zeros(()))
        model.register_forward_hook(lambda m, rows, out: m.largest.copy_(rows[0].max()) * 0 + out)
        return model

    federation = SmallFederation(model=remembering, privacy=GUEST)
    federation.play()
    assert federation.owner.weights(federation.state)["largest"] == 0


@pytest.mark.parametrize("bad", ["a", "j", "ce", "abi"])
def test_all_honest_guests_are_cleared_and_only_others_named(bad):
    suspects, named, cleared = Suspects(), set(), set()
    for _ in range(80):
        cohort = suspects.admit(set("abcdefghij") - named, 5)
        assert len(cohort) >= 5
        if cohort & set(bad):
            named.add(suspects.accuse(cohort))
        else:
            suspects.clear(cleared := cohort)
    assert (named - {None}, cleared) == (set(bad), set("abcdefghij") - set(bad))
