"""A resumed optimizer follows the schedule that its new settings describe."""

from functools import partial

import pytest
import torch
from torch.optim import SGD, Adam
from torch.optim import lr_scheduler as schedulers

from coterie.errors import CheckpointError
from coterie.tasks import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.optimizer_settings import SETTINGS_KEY

COSINE = partial(schedulers.CosineAnnealingLR, T_max=10)
SCHEDULERS = {
    "none": None,
    "cosine": COSINE,
    "longer cosine": partial(COSINE, T_max=30),
    "steps": partial(schedulers.MultiStepLR, milestones=[2, 7]),
    "one cycle": partial(schedulers.OneCycleLR, max_lr=0.3, total_steps=20),
    "warm-up": lambda o: schedulers.SequentialLR(o, [schedulers.LinearLR(o), COSINE(o)], [3]),
}


def learner(scheduler=None, optimizer=SGD, every="step", **settings):
    pairs = torch.utils.data.TensorDataset(torch.eye(2), torch.tensor([0, 1]))
    task = Supervised("eye", lambda: torch.nn.Linear(2, 2), pairs, pairs)
    make = partial(optimizer, **{"lr": 0.1, **settings})
    return ModelLearner(LearnerSetup(task, make, scheduler, every))


def rates(trained, num_steps):
    found = []
    for _ in range(num_steps):
        group = trained.optimizer.param_groups[0]
        found.append((group["lr"], group.get("momentum"), group["weight_decay"]))
        trained.step([0, 1])
    return found


def resume(new, old, without=()):
    private = {key: value for key, value in old.private_state().items() if key not in without}
    with new.resuming(private):
        new.restore(old.weights(), private)
    return new


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The epoch parameter")
@pytest.mark.parametrize("settings", [{}, {"lr": 0.01, "weight_decay": 0.5}], ids=["same", "new"])
@pytest.mark.parametrize("after", SCHEDULERS)
@pytest.mark.parametrize("before", SCHEDULERS)
def test_the_rates_are_those_of_a_run_that_began_with_the_new_settings(before, after, settings):
    first = learner(SCHEDULERS[before])
    rates(first, 5)
    second = resume(learner(SCHEDULERS[after], **settings), first)
    found = rates(second, 2)
    found += rates(resume(learner(SCHEDULERS[after], **settings), second), 3)
    assert found == rates(learner(SCHEDULERS[after], **settings), 10)[5:]


def test_a_rate_that_a_plateau_has_lowered_stays_unless_the_rate_itself_changes():
    plateau = partial(schedulers.ReduceLROnPlateau, patience=0)
    first = learner(plateau, every="epoch")
    first.end_epoch(2, loss=1.0)
    patient = resume(learner(partial(plateau, patience=4), every="epoch"), first)
    assert (patient.scheduler.patience, patient.scheduler.best) == (4, 1.0)
    assert rates(patient, 1)[0][0] == pytest.approx(0.01)
    assert rates(resume(learner(plateau, every="epoch", lr=0.5), first), 1)[0][0] == 0.5


def test_a_checkpoint_without_settings_still_gets_a_longer_schedule():
    first = learner(COSINE)
    rates(first, 5)
    longer = SCHEDULERS["longer cosine"]
    second = resume(learner(longer), first, without=[SETTINGS_KEY])
    assert rates(second, 3) == rates(learner(longer), 8)[5:]


def test_a_setting_that_needs_other_state_is_refused():
    with pytest.raises(CheckpointError, match="`amsgrad` cannot change"):
        resume(learner(optimizer=Adam, amsgrad=True), learner(optimizer=Adam))
