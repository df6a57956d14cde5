import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector
from torch.optim import lr_scheduler

from coterie.errors import JobError
from coterie.federation.messages import Train
from tests.support.federations import LR, SmallFederation, samples
from tests.support.refusals import refusal


def scheduled(name, arguments, optimizer=None, **settings):
    job = {"scheduler": {"call": f"torch.optim.lr_scheduler:{name}", "with": arguments}}
    job |= (
        {"optimizer": {"call": f"torch.optim:{optimizer}", "with": {"lr": LR}}} if optimizer else {}
    )
    return SmallFederation(job=job, **settings)


@pytest.mark.parametrize(
    ("name", "arguments", "optimizer"),
    [
        ("StepLR", {"step_size": 2, "gamma": 0.1}, "SGD"),
        ("CosineAnnealingLR", {"T_max": 3}, "SGD"),  # the fourth round has the rate 0
        ("OneCycleLR", {"max_lr": 0.5, "total_steps": 6}, "SGD"),  # it also sets the momentum
        ("OneCycleLR", {"max_lr": 0.05, "total_steps": 6}, "Adam"),
    ],
)
@pytest.mark.filterwarnings("ignore:.*optimizer.step")
def test_a_round_is_an_epoch_of_the_plain_torch_scheduler(name, arguments, optimizer):
    data = samples(16)
    run = scheduled(name, arguments, optimizer, data={"ann": data}, local_epochs=2)
    model, (inputs, targets) = run.first_model, data.tensors
    plain = getattr(torch.optim, optimizer)(model.parameters(), lr=LR)
    scheduler = getattr(lr_scheduler, name)(plain, **arguments)
    for result in run.play(6):
        assert result.lr == pytest.approx(scheduler.get_last_lr()[0], abs=1e-12)
        plain.state.clear()
        for _ in range(2):
            plain.zero_grad()
            cross_entropy(model(inputs), targets).backward()
            plain.step()
        scheduler.step()
    assert torch.allclose(run.state.values_N, parameters_to_vector(model.parameters()), atol=1e-5)


def test_late_and_slow_guests_train_with_the_rate_of_their_round():
    speeds = {"speeds": {"guest-1": 0.4}}
    run = scheduled("ExponentialLR", {"gamma": 0.5}, buffer=1, simulation=speeds)
    used, answer_of = set(), run.link.answer_of

    def note_rate(name, request):
        data = answer_of(name, request)
        assert isinstance(request, Train)
        assert run.owner.trainer._optimizer.param_groups[0]["lr"] == LR / 2 ** (request.round - 1)
        used.add(name)
        return data

    run.link.answer_of = note_rate
    run.roster.leave("guest-0", "left")
    run.play(3)
    run.roster.join("guest-0")
    run.play(9)
    assert used == run.link.guests.keys()


def test_honest_guests_are_not_clipped_when_the_rate_jumps():
    run = scheduled("ConstantLR", {"factor": 0.001, "total_iters": 8}, guests=10, cohort=2)
    assert not any(result.clipped for result in run.play(10)[8:])
    assert run.events("offence") == []


def test_schedulers_that_cannot_work_are_refused():
    with pytest.raises(JobError, match=refusal("federation/plateau")):
        scheduled("ReduceLROnPlateau", {})
    with pytest.raises(JobError, match="SGD with momentum"):
        scheduled("OneCycleLR", {"max_lr": 0.5, "total_steps": 6}, algorithm="fednova")
