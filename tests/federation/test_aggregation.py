"""Each algorithm beside its paper's formulas, in plain torch."""

import pytest
import torch
import torch.nn.functional as F
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

from tests.support.federations import LR, SmallFederation, samples

DATA = {"a": samples(8, 1), "b": samples(12, 2), "c": samples(16, 3)}  # a batch holds all
UNCAPPED = {"max_norm_ratio": 1e6, "max_weight_ratio": 1e6}


def local_update(run, data, start, num_steps, added=lambda here: 0):
    model, here = run.first_model, start
    for _ in range(num_steps):
        vector_to_parameters(here, model.parameters())
        loss = F.cross_entropy(model(data.tensors[0]), data.tensors[1])
        gradient = parameters_to_vector(torch.autograd.grad(loss, model.parameters()))
        here = here - LR * (gradient + added(here))
    return start - here


@pytest.mark.parametrize("algorithm", ["fedavg", "fedprox", "fedadam", "fedyogi"])
def test_averaging(algorithm):
    run = SmallFederation(
        data=DATA, algorithm=algorithm, local_epochs=3, proximal_mu=0.5, **UNCAPPED
    )
    theta, m, v, mu = run.state.values_N, 0, 1e-6, 0.5 * (algorithm == "fedprox")
    for _ in range(3):
        d = sum(
            len(data) / 36 * local_update(run, data, theta, 3, lambda x, t=theta: mu * (x - t))
            for data in DATA.values()
        )
        m = 0.9 * m + 0.1 * d
        v = v - 0.01 * (d**2 * (v - d**2).sign() if algorithm == "fedyogi" else v - d**2)
        theta = theta - (d if algorithm in ("fedavg", "fedprox") else 0.03 * m / (v.sqrt() + 1e-3))
    torch.testing.assert_close(run.values_after(3), theta)


def test_fednova():
    steps = {"a": 1, "b": 4}  # of copies of one sample, whose order does not matter
    data = {name: TensorDataset(*DATA[name][[0] * 16 * num]) for name, num in steps.items()}
    run = SmallFederation(data=data, algorithm="fednova", **UNCAPPED)
    theta = run.state.values_N
    mean = sum(n / 5 * local_update(run, data[name], theta, n) / n for name, n in steps.items())
    torch.testing.assert_close(run.values_after(1), theta - (1 / 5 + 4 * 4 / 5) * mean)


def test_scaffold_with_a_cohort_and_an_update_that_is_refused():
    run = SmallFederation(data=DATA, algorithm="scaffold", local_steps=3, cohort=2, **UNCAPPED)
    lengths = iter([None, -1])
    run.change_answers("a", lambda data: data[: next(lengths, None)])
    theta, own = run.state.values_N, dict.fromkeys(DATA, 0)
    for result in run.play(8):
        c = sum(own.values()) / 3
        d = {
            k: local_update(run, DATA[k], theta, 3, lambda _, x=c - own[k]: x)
            for k in result.guests
        }
        own |= {k: own[k] - c + d[k] / (3 * LR) for k in d}
        theta = theta - sum(d.values()) / len(d)
    assert len(run.events("offence")) == 1
    torch.testing.assert_close(run.state.values_N, theta)


def test_scaffolds_control_stays_the_mean_of_all_although_updates_are_clipped():
    run = SmallFederation(data=DATA, algorithm="scaffold", local_steps=3, max_norm_ratio=1.0)
    assert all(result.clipped for result in run.play(3))
    corrections = [guest.memory[3]["correction"] for guest in run.link.guests.values()]
    assert sum(corrections).abs().max() < 1e-6 < corrections[0].abs().max()


def test_the_order_of_arrival_changes_no_bit():
    other = SmallFederation(simulation={"speeds": {"guest-0": 0.5, "guest-3": 2.0}})
    assert torch.equal(other.values_after(3), SmallFederation().values_after(3))


def test_fltrust_needs_no_honest_majority():
    attacks = {"attacks": {f"guest-{number}": "sign-flip" for number in range(3)}}
    scores = {}
    for rule in ("fltrust", "median"):
        run = SmallFederation(rule=rule, simulation=attacks)
        run.play(30)  # at the pace of the trusted set: a step a round
        scores[rule] = run.owner.score(run.state)["accuracy"]
    assert scores["median"] < 0.6 < 0.8 < scores["fltrust"]


def test_a_guest_cannot_hold_up_krum_by_staying_away():
    run = SmallFederation(rule="krum", simulation={"attacks": {"guest-0": "silent"}})
    assert [len(result.guests) for result in run.play(2)] == [4, 4]
