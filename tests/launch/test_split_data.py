"""A split model never sends batches that their owner has withheld."""

import pytest

from coterie.config.job import parse_job
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import launch


def test_a_split_across_machines_is_refused_without_shared_data(tmp_path):
    names = {"model": "model", "train": "train_set", "test": "test_set"}
    task = {key: f"coterie.tasks.digits:{name}" for key, name in names.items()}
    job = {"name": "x", "task": {**task, "blocks": "layers", "stages": 2}, "share_data": False}
    job |= {"optimizer": "torch.optim:SGD", "batch": 8, "until": {"steps": 1}}
    job["agents"] = {"local": 0, "remote": 2, "join_timeout_s": 1}
    with pytest.raises(JobError, match="`share_data` is off"):
        launch(parse_job(job), runs=tmp_path, resume=None, show=print)
    assert not any(tmp_path.iterdir())
