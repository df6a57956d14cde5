import pytest

from coterie.config.job import dump_job, parse_job
from coterie.config.yaml_io import read_yaml
from coterie.errors import JobError
from tests.support.federations import small_job


@pytest.mark.parametrize(
    ("settings", "job", "text"),
    [
        ({"guests": ["Ann", "ann"]}, {}, "occurs twice"),
        ({"guests": ["../x"]}, {}, "letters"),
        ({"guests": 10**9}, {}, "1 to 10,000 guests"),
        ({"cohort": 5}, {}, "`cohort` is 5, which exceeds the 4 guests"),
        ({"cohrt": 2}, {}, "Did you mean 'cohort'"),
        ({"rule": "krum"}, {}, "at least 5 updates"),
        ({"rule": "fltrust"}, {}, "only work together"),
        ({"simulation": {"speeds": {"ann": 2}}}, {}, "unknown guest 'ann'"),
        ({}, {"until": {"epochs": 2}}, "rounds, minutes, accuracy"),
    ],
)
def test_contradictions_are_refused_when_the_job_is_read(settings, job, text):
    with pytest.raises(JobError, match=text):
        small_job({"guests": 4, **settings}, **job)


def test_an_owner_needs_no_training_data_and_the_job_loads_back():
    job = small_job({"guests": 4}, task={"model": "m:net", "test": "m:test"})
    assert parse_job(read_yaml(dump_job(job), "job.yaml")) == job
