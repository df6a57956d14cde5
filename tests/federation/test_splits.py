import pytest

from coterie.errors import JobError
from coterie.federation.splits import split_among

PAIRS = [(number, number % 2) for number in range(200)]


@pytest.mark.parametrize("dirichlet", [None, 0.05])
def test_each_sample_has_one_guest_and_each_guest_a_sample(dirichlet):
    parts = split_among(PAIRS, 20, dirichlet, seed=1)
    assert sorted(pair for part in parts for pair in part) == PAIRS
    assert min(map(len, parts)) == (1 if dirichlet else 10)


def test_more_guests_than_samples_are_refused():
    with pytest.raises(JobError, match="200 samples are too few for 201 guests"):
        split_among(PAIRS, 201, None, seed=0)
