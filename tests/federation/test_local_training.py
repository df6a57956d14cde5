import pytest
import torch
from torch import nn

from coterie.errors import JobError
from coterie.federation.local_training import LocalTrainer
from tests.support.federations import SmallFederation, net, samples, small_job, small_task
from tests.support.refusals import refusal


@pytest.mark.parametrize("optimizer", [torch.optim.Adam, torch.optim.Adagrad])
def test_nothing_of_one_guest_reaches_the_next(optimizer):
    task = small_task(lambda: nn.Sequential(nn.Dropout(), net()))
    trainer = LocalTrainer(small_job({"guests": 2}), task, optimizer)
    values_N = trainer.values.read()
    first, other, again = (trainer.train(values_N, trainer.gradients(task, n))[0] for n in "aba")
    assert torch.equal(first, again)
    assert not torch.equal(first, other)


def test_a_last_batch_of_one_sample_passes_batch_normalisation():
    run = SmallFederation(data={"a": samples(17)}, model=lambda: nn.BatchNorm1d(4))
    assert run.values_after(1).isfinite().all()


@pytest.mark.parametrize(
    ("settings", "optimizer", "text"),
    [
        ({"algorithm": "scaffold"}, torch.optim.Adam, refusal("gradient-sums/optimizer")),
        ({}, torch.optim.LBFGS, refusal("federation/closure")),
        ({"personal": ["*"]}, None, "only personal parameters"),
        ({"personal": ["head.*"]}, None, "The parameters are 0.weight"),
    ],
)
def test_what_cannot_work_is_refused(settings, optimizer, text):
    with pytest.raises(JobError, match=text):
        LocalTrainer(small_job({"guests": 2, **settings}), small_task(), optimizer)
