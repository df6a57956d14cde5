import functools
import signal

import pytest
import torch

import coterie
from coterie.errors import CoterieError
from coterie.monitor.run_view import read_run_view
from coterie.runs.folder.overview import delete_run, overview_of
from tests.support.federations import LR, net, samples, small_task


@pytest.fixture
def federate(tmp_path):
    def run(until, guests=4, lr=LR, show=len, **options):
        sgd = functools.partial(torch.optim.SGD, lr=lr)
        return coterie.federate(
            small_task(), sgd, 16, until, guests, runs=tmp_path, show=show, **options
        )

    return run


def test_a_federated_run_is_an_ordinary_run_folder(federate):
    guests = {"ann": (samples(32), samples(8, 1)), "bob": samples(32, 2)}
    trust = {"rule": "fltrust", "trusted": samples(32, 3)}
    result = federate({"accuracy": 0.9, "rounds": 99}, guests, federation=trust)
    assert result.summary["rounds"] < 99
    assert list(result.summary["guest_scores"]) == ["ann"]
    assert overview_of(result.folder).scores["accuracy"] >= 0.9
    assert list(read_run_view(result.folder / "events.jsonl").as_dict()["agents"]) == list(guests)
    assert coterie.load(result.folder)(torch.tensor([[0.0, 3, 0, 0]])).argmax() == 1
    assert delete_run(result.folder) == []


@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "fedyogi", "simulation": {"attacks": {"guest-0": "nan"}}},
        {"algorithm": "scaffold", "cohort": 2, "personal": ["2.*"]},
    ],
)
def test_an_interrupted_run_resumes_bit_for_bit(federate, settings):
    def interrupt(event):
        if event["kind"] == "round" and event["round"] == 3:
            signal.raise_signal(signal.SIGINT)

    calm = federate({"rounds": 6}, federation=settings)
    first = federate({"rounds": 6}, federation=settings, show=interrupt)
    assert (first.exit_code, first.summary["rounds"]) == (130, 3)
    resumed = federate({"rounds": 6}, federation=settings, resume=first.folder)
    torch.testing.assert_close(resumed.weights(), calm.weights(), rtol=0, atol=0)
    assert resumed.summary["refusals"] == 0


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"federation": {"algorithm": "fedadam"}}, "was trained with fedavg"),
        ({"privacy": {"secure_aggregation": True}}, "must hold for all rounds"),
    ],
)
def test_a_run_resumes_with_its_own_algorithm_and_privacy(federate, change, text):
    folder = federate({"rounds": 1}).folder
    with pytest.raises(CoterieError, match=text):
        federate({"rounds": 2}, resume=folder, **change)


def test_a_simulation_that_gets_no_updates_ends_and_says_why(federate):
    result = federate({"rounds": 3}, lr=1e30)
    assert result.exit_code == 1
    assert "lower the learning rate" in result.summary["error"]


def test_wrong_data_of_a_simulated_guest_are_named(federate):
    result = federate({"rounds": 1}, {"ann": samples(), "bob": [(torch.ones(9), 0)]})
    assert "on the data of bob" in result.summary["error"]


def test_a_run_does_not_resume_with_other_frozen_weights(tmp_path):
    def federate(rounds, scale, **options):
        model = net()
        model.register_buffer("scale", torch.tensor(scale))
        options |= {"runs": tmp_path, "show": len}
        return coterie.federate(small_task(model), torch.optim.SGD, 16, rounds, 2, **options)

    folder = federate({"rounds": 1}, 1.0).folder
    assert federate({"rounds": 2}, 1.0, resume=folder).exit_code == 0
    with pytest.raises(CoterieError, match="was saved: scale"):
        federate({"rounds": 3}, 2.0, resume=folder)


def test_a_run_that_reaches_its_time_limit_untrained_fails(federate):
    result = federate({"minutes": 1e-12})
    assert result.exit_code == 1
    assert "nothing was trained" in result.summary["error"]
