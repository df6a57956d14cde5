import pytest
import torch

import coterie
from coterie.config.job import parse_job
from coterie.errors import JobError
from coterie.federation.noise_forecast import guest_noise_warning, record_noise_warning
from coterie.launch.federate import launch_federation
from tests.support.federations import small_job, small_task

JOB = {"name": "few", "optimizer": {"call": "torch.optim:SGD"}, "batch": 8, "until": {"rounds": 1}}


def test_useless_noise_is_named_before_the_first_round(tmp_path):
    events = []
    options = {"privacy": {"epsilon": 2}, "runs": tmp_path, "show": events.append}
    coterie.federate(small_task(), torch.optim.SGD, 16, {"rounds": 1}, 3, **options)
    first = next(each for each in events if each["kind"] in ("warning", "round"))
    assert "`privacy.unit: record`" in first["text"]


def test_real_guests_spend_no_budget_on_a_useless_model(tmp_path):
    task = {"model": "coterie.tasks.digits:model", "test": "coterie.tasks.digits:test_set"}
    job = parse_job(
        {**JOB, "task": task, "federation": {"guests": 3}, "privacy": {"epsilon": 2}}, ""
    )
    with pytest.raises(JobError, match=r"privacy\.unit: record.*No budget has been spent"):
        launch_federation(job, False, tmp_path, None, print)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("noise", [None, 0.8])
def test_enough_guests_or_records_get_no_warning(noise):
    privacy = {"epsilon": 8, "noise": noise}
    few, many = (small_job({"guests": num}, privacy=privacy) for num in (10, 100))
    assert guest_noise_warning(few, 650)
    assert not guest_noise_warning(many, 650)
    job = small_job({"guests": 3}, privacy={**privacy, "unit": "record"})
    assert record_noise_warning(job, 10_000, 16)
    assert not record_noise_warning(job, 10_000, 1600)
