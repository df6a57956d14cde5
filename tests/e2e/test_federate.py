"""Federations of real processes, with the example's tables."""

import contextlib
import json
import runpy
import shutil
import signal
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.stored_weights import find_weights

pytestmark = [pytest.mark.processes, pytest.mark.slow]
EXAMPLE = Path(__file__).parents[2] / "examples" / "19_federated"
CLINICS = ("north", "south", "harbour")


@pytest.fixture
def clinics(desk):
    shutil.copytree(EXAMPLE, desk.folder, dirs_exist_ok=True)
    with contextlib.chdir(desk.folder):
        runpy.run_path("owner_data.py", run_name="__main__")
    return desk


def federate(desk, *settings):
    return desk.start("federate", "job.yaml", "--json", *(f"--set={each}" for each in settings))


def join(desk, name, *flags):
    endpoint = desk.await_event(lambda event: event["kind"] == "run", "clinics")["endpoint"]
    key = f"runs/clinics/{name}.guest.key"
    return desk.start("join", endpoint, "--key", key, "--data", f"{name}.csv", *flags)


def model_of(desk, pattern):
    (folder,) = desk.runs.glob(pattern)
    return {name: each.tolist() for name, each in load_file(find_weights(folder).path).items()}


def test_guests_outlast_a_killed_coordinator_and_keep_the_model(clinics):
    owner = federate(
        clinics,
        *("federation.guests=[north, south]", "until.rounds=1000000"),
        *("strategy=all-reduce-int8", "federation.download=fp16"),
        "scheduler={call: torch.optim.lr_scheduler:ExponentialLR, with: {gamma: 0.999}}",
    )
    unasked = clinics.finish(join(clinics, "north"))
    assert "the number of your samples" in unasked.out
    assert "ask for your consent" in unasked.err
    guests = [join(clinics, name, "--yes") for name in ("north", "south")]
    clinics.await_event(lambda event: event["kind"] == "round", "clinics")
    owner.kill()
    owner.wait()
    until = f"--set=until.rounds={checkpoint.load(clinics.runs / 'clinics').step + 10}"
    summary = clinics.run("federate", "runs/clinics/job.yaml", "--resume", until, "--json").answer
    assert [clinics.finish(guest).code for guest in guests] == [0, 0]
    assert summary["metrics"]["accuracy"] > 0.9
    assert summary["guest_scores"].keys() == {"north", "south"}
    last = [event for event in clinics.events("clinics") if event["kind"] == "round"][-1]
    assert 0 < last["bytes_up"] < last["bytes_down"]
    assert model_of(clinics, "clinics-north-*") == model_of(clinics, "clinics")


def test_guests_leave_and_die_and_the_run_goes_on(clinics):
    owner = federate(clinics, "until.rounds=300", "federation.quorum=1")
    north, south, harbour = (join(clinics, name, "--yes") for name in CLINICS)
    clinics.await_event(lambda event: event["kind"] == "round", "clinics")
    north.send_signal(signal.SIGTERM)
    south.kill()
    assert "The newest model is" in clinics.finish(north).out
    assert clinics.finish(owner).answer["rounds"] == 300
    assert clinics.finish(harbour).code == 0
    states = {e["member"]: e["state"] for e in clinics.events("clinics") if e["kind"] == "agent"}
    assert (states["north"], states["south"]) == ("left", "lost")


@pytest.mark.parametrize(
    ("unit", "is_secure"), [("record", True), ("guest", True), ("guest", False)]
)
def test_privacy(clinics, unit, is_secure):
    epsilon = 8 if unit == "record" else 100  # A smaller one would ruin a model of three guests.
    privacy = {"epsilon": epsilon, "unit": unit, "secure_aggregation": is_secure}
    owner = federate(clinics, f"privacy={json.dumps(privacy)}", "until.rounds=10")
    guests = [join(clinics, name, "--yes") for name in CLINICS]
    summary = clinics.finish(owner).answer
    assert [clinics.finish(guest).code for guest in guests] == [0, 0, 0]
    assert (summary["rounds"], summary["refusals"], summary["guest_scores"]) == (10, 0, {})
    assert 0.9 * epsilon < summary["privacy"]["epsilon"] <= epsilon
    assert len([*clinics.runs.glob("*/privacy.json")]) == (3 if unit == "record" else 1)
    (north,) = clinics.runs.glob("clinics-north-*")
    sent = {e["message"]["kind"] for e in clinics.events(north.name) if e["kind"] == "sent"}
    assert sent == {"receipt", "secure-step" if is_secure else "update"}
    if unit == "record":
        assert summary["metrics"]["accuracy"] > 0.8
