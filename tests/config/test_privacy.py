import pytest

from coterie.config.job import dump_job, parse_job
from coterie.config.yaml_io import read_yaml
from coterie.errors import JobError

GUEST, RECORD = {"epsilon": 8}, {"epsilon": 8, "unit": "record"}
SECURE = {"secure_aggregation": True}


def job_with(privacy, settings=(), **keys):
    task = {"model": "m:net", "train": "m:train", "test": "m:test"}
    job = {"name": "x", "task": task, "optimizer": "torch.optim:SGD", "batch": 8}
    job |= {"until": {"rounds": 3}, "federation": {"guests": 10, **dict(settings)}}
    return parse_job({**job, "privacy": privacy, **keys})


@pytest.mark.parametrize(
    ("privacy", "settings", "reason"),
    [
        *((each, {"share_scores": True}, "sent unprotected") for each in (GUEST, RECORD)),
        (SECURE, {"rule": "krum"}, "which the masks hide"),
        (SECURE, {"guests": 2}, "3 to 50"),
        (SECURE, {"guests": 51}, "3 to 50"),
        (GUEST | {"delta": 0.01}, {"guests": 100}, "below one in 100"),
        (SECURE | {"noise": 1}, {}, "`noise` has no effect without"),
        ({}, {}, "protects nothing"),
    ],
)
def test_contradictions_are_refused_with_their_reason(privacy, settings, reason):
    with pytest.raises(JobError, match=reason):
        job_with(privacy, settings)


def test_a_budget_needs_rounds_to_be_spread_over():
    with pytest.raises(JobError, match=r"until\.rounds"):
        job_with(GUEST, until={"minutes": 1})


@pytest.mark.parametrize(
    ("privacy", "settings"),
    [
        (RECORD, {"rule": "median", "buffer": 3}),
        (GUEST, {"cohort": 5, "algorithm": "fedadam", "share_scores": False, "max_staleness": 0}),
        (SECURE, {"guests": 100, "cohort": 10}),
    ],
)
def test_what_fits_is_read_and_stored(privacy, settings):
    job = job_with(privacy, settings)
    assert parse_job(read_yaml(dump_job(job), "job.yaml")) == job
