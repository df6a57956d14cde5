"""`coterie.train` uses each option or refuses it."""

import pytest
import torch

import coterie
from coterie.config.job import Job
from coterie.launch.train import TrainOptions
from tests.support.federations import small_task


def train(runs, **options):
    return coterie.train(small_task(), torch.optim.SGD, 80, {"epochs": 4}, runs=runs, **options)


def test_job_keys_take_effect(tmp_path):
    events = []
    result = train(tmp_path, show=events.append, best="test_loss", score_every=2, resume=None)
    assert [event["epochs"] for event in events if event["kind"] == "scores"] == [2, 4]
    assert result.summary["best"][0]["metric"] == "test_loss"


def test_every_job_key_is_an_argument_or_belongs_to_another_kind_of_run():
    others = {"task", "optimizer", "batch", "until", "script", "ranks", "federation", "privacy"}
    others |= {"script_mode", "restore_from", "loss_reduction", "job_files"}
    assert Job.model_fields.keys() - TrainOptions.__optional_keys__ == others


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"scor_every": 2}, "no option 'scor_every'. Did you mean 'score_every'"),
        ({"batch_size": 2}, "Did you mean 'batch'"),
        ({"epochs": 2}, "Pass until={'epochs'"),
        ({"lr": 0.1}, "Pass an optimizer"),
        ({"privacy": {}}, "Use coterie.federate"),
        ({"xyz": 1}, "Its options are agents, "),
        ({"priority": {"small": 2}}, "there is only one"),
        ({"scheduler_every": "step"}, "no effect without `scheduler`"),
        ({"agents": 2, "scheduler": lambda optimizer: None}, "scheduler"),
    ],
)
def test_other_options_are_refused_before_the_run_starts(tmp_path, options, text):
    with pytest.raises(coterie.JobError, match=text):
        train(tmp_path, **options)
    assert list(tmp_path.iterdir()) == []
