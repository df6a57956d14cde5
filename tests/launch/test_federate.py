import pytest
import torch

import coterie
from tests.support.federations import samples, small_task


@pytest.mark.parametrize(
    ("guests", "options", "text"),
    [
        (3, {"rule": "median"}, "Pass federation={'rule'"),
        (3, {"federation": {"guests": 2}}, "remove them"),
        (3, {"scor_every": 2}, "Did you mean 'score_every'"),
        (0, {}, "guests"),
        ({"a": []}, {}, r"`guests\['a'\]` dataset is empty"),
    ],
)
def test_bad_arguments_leave_no_folder(tmp_path, guests, options, text):
    with pytest.raises(coterie.JobError, match=text):
        coterie.federate(
            small_task(), torch.optim.SGD, 8, {"rounds": 1}, guests, runs=tmp_path, **options
        )
    assert list(tmp_path.iterdir()) == []


def test_an_autoencoder_is_learned(tmp_path):
    task, events = coterie.Autoencoder("a", torch.nn.Linear(4, 4), samples(32), samples), []
    coterie.federate(task, torch.optim.SGD, 8, {"rounds": 2}, 2, runs=tmp_path, show=events.append)
    first, second = (e["metrics"]["negative_loss"] for e in events if e["kind"] == "scores")
    assert second > first


def test_job_keys_are_options(tmp_path):
    options = {"name": "other", "best": "test_loss", "keep_checkpoints": 1, "resume": None}
    result = coterie.federate(
        small_task(), torch.optim.SGD, 8, {"rounds": 1}, 2, runs=tmp_path, show=len, **options
    )
    assert (result.folder.name, result.summary["best"][0]["metric"]) == ("other", "test_loss")


def test_a_setting_without_effect_is_reported(tmp_path):
    events, settings = [], {"proximal_mu": 0.5}
    arguments = (small_task(), torch.optim.SGD, 16, {"rounds": 1}, 2)
    coterie.federate(*arguments, federation=settings, runs=tmp_path, show=events.append)
    (warning,) = (event["text"] for event in events if event["kind"] == "warning")
    assert warning.startswith("Federated jobs ignore `federation.proximal_mu`")
