import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.sync.privacy.accountant import Releases, spent_epsilon

JOB = str(Path(__file__).parents[2] / "examples" / "19_federated" / "job.yaml")


def plan(epsilon, *overrides):
    words = ["plan", JOB, f"--epsilon={epsilon}", "--json", *(f"--set={o}" for o in overrides)]
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def test_the_noise_spends_the_budget_over_the_jobs_rounds_and_cohort():
    (row,) = plan(2, "federation.guests=200", "federation.cohort=50", "until.rounds=7")["noise"]
    assert 1.97 < spent_epsilon((Releases(row["noise"], 0.25, 7),), 1e-5) <= 2


@pytest.mark.parametrize(("noise", "rounds"), [(1, 0), (4, 4), (100, 20)])
def test_a_stated_noise_lasts_so_many_rounds(noise, rounds):
    assert plan(2, f"privacy.noise={noise}")["noise"][0]["rounds"] == rounds


def test_a_smaller_budget_needs_more_guests_and_shows_the_nearest_measurement():
    strict, loose = plan(0.5), plan(7)
    assert strict["guests_needed"] > 5 * loose["guests_needed"]
    assert [each["measured"][0]["epsilon"] for each in (strict, loose)] == [1, 8]


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ([], "A job file is missing"),
        ([JOB], "--cluster is missing"),
        (["--epsilon=8", "--serve"], "--epsilon cannot be combined"),
        (["--epsilon=0"], "0.01"),
        (["--epsilon=nan"], "nan"),
        (["--epsilon=8", JOB, "--set=federation.rule=median"], "plain mean"),
    ],
)
def test_what_cannot_be_planned_is_refused(words, reason):
    done = CliRunner().invoke(app, ["plan", *words])
    assert done.exit_code == 2
    assert reason in " ".join(done.output.split())
