"""Settings of runs are flat, comparable, and free of secrets."""

from pathlib import Path

import pytest

from coterie.monitor.settings import flatten_job, read_settings


@pytest.mark.parametrize(
    "job",
    [
        {"task": {"model": {"with": {"hf_token": "s3cret"}}}},
        {"task": {"sources": [{"Password": "s3cret"}]}},
        {"task": {"url": "postgresql://ann:s3cret@db/table"}},
        {"script": {"args": ["--api-key", "s3cret"]}},
        {"script": {"args": ["db.password=s3cret"]}},
    ],
)
def test_secrets_are_hidden(job):
    (value,) = flatten_job(job).values()
    assert "***" in value
    assert "s3cret" not in value


def test_a_run_of_the_first_release_has_the_defaults_of_newer_keys():
    folder = Path(__file__).parents[1] / "compat/version_1/digits/runs/digits"
    assert read_settings(folder)["score_every"] == 1


def test_arguments_of_a_script_are_named_by_their_options():
    args = ["data.csv", "--amp", "--shift", "-1", "--max-tokens=9", "lr=0.1"]
    found = flatten_job({"script": {"args": args}, "batch": 1})
    expected = {"0": "data.csv", "amp": True, "shift": "-1", "max-tokens": "9", "lr": "0.1"}
    assert found == {f"script.args.{key}": value for key, value in expected.items()}
