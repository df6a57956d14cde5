import pytest

from coterie.errors import JobError
from coterie.launch.federate import launch_federation
from coterie.launch.start.choose_trainer import launch
from tests.support.federations import samples, small_job
from tests.support.refusals import refusal

TASK = {"model": f"{samples.__module__}:net", "test": f"{samples.__module__}:samples"}


def own_data(number):
    return samples(8, number), samples(4, number + 10)


def test_simulated_guests_get_their_data_from_a_function(tmp_path):
    job = small_job({"guests": 2, "simulation": {"data": f"{__name__}:own_data"}}, task=TASK)
    scores = launch_federation(job, True, tmp_path, None, len).summary["guest_scores"]
    assert scores["guest-0"] != scores["guest-1"]


@pytest.mark.parametrize("is_simulated", [True, False])
def test_the_owners_test_data_are_never_trained_on(tmp_path, is_simulated):
    job = small_job({"guests": 2, "personal": ["2.*"]}, task=TASK)
    with pytest.raises(JobError, match=r"only test data|test data only"):
        launch_federation(job, is_simulated, tmp_path, None, len)


def test_train_points_to_federate(tmp_path):
    with pytest.raises(JobError, match=refusal("federation/train")):
        launch(small_job({"guests": 2}), tmp_path, None, len)
