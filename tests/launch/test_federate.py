import pytest
import torch

import coterie
from tests.support.federations import samples, small_task


@pytest.mark.parametrize(
    ("guests", "options", "text"),
    [(3, {"rule": "median"}, "go into federation="), (0, {}, "guests"), ({"a": []}, {}, "of a to")],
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
