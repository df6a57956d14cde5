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
        {"task": {"url": "https://store.example/rows.csv?token=s3cret"}},
        {"task": {"urls": ["https://store.example/a?sv=2&sig=s3cret", "s3://b/c"]}},
        {"task": {"url": "https://store.example/a?X-Amz-Signature=s3cret#s3cret"}},
        {"task": {"url": "https://s3cret@store.example/a"}},
        {"task": {"url": "redis://:s3cret?@s3cret@db:6379/0"}},
        {"task": {"url": "s3://KEY:s3cret/s3cret@bucket/a"}},
        {"task": {"dsn": "DefaultEndpointsProtocol=https;AccountKey=s3cret==;Suffix=x"}},
        {"task": {"headers": {"Authorization": "Basic s3cret"}}},
        {"script": {"args": ["--header", "Authorization: Bearer s3cret"]}},
        {"script": {"args": ["--data=https://store.example/a?key=s3cret"]}},
    ],
)
def test_secrets_are_hidden(job):
    (value,) = flatten_job(job).values()
    assert "***" in value
    assert "s3cret" not in value


@pytest.mark.parametrize(
    "text",
    [
        "hf://datasets/ann/rows@main/train.csv",
        "https://store.example:8443/@ann/rows.csv?split=test&revision=2",
        "data/rows-?.csv",
        "max_tokens=9",
    ],
)
def test_values_without_secrets_are_unchanged(text):
    assert flatten_job({"data": text}) == {"data": text}


def test_a_url_that_is_a_key_has_its_token_hidden():
    job = {"weights": {"https://store.example/a?sig=s3cret": 2}}
    assert flatten_job(job) == {"weights.https://store.example/a?sig=***": 2}


def test_a_run_of_the_first_release_has_the_defaults_of_newer_keys():
    folder = Path(__file__).parents[1] / "compat/version_1/digits/runs/digits"
    assert read_settings(folder)["score_every"] == 1


def test_arguments_of_a_script_are_named_by_their_options():
    args = ["data.csv", "--amp", "--shift", "-1", "--max-tokens=9", "lr=0.1"]
    found = flatten_job({"script": {"args": args}, "batch": 1})
    expected = {"0": "data.csv", "amp": True, "shift": "-1", "max-tokens": "9", "lr": "0.1"}
    assert found == {f"script.args.{key}": value for key, value in expected.items()}
