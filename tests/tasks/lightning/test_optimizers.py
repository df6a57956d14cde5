"""All that `configure_optimizers` may return, as Lightning documents it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR

from coterie.errors import JobError
from coterie.tasks.lightning import Lightning, configured, scheduled
from coterie.tasks.lightning.optimizers import split_configuration
from tests.support.lightning_modules import PAIRS, Net

SGD = torch.optim.SGD([nn.Parameter(torch.ones(1))], lr=1.0)
STEP, PLATEAU = StepLR(SGD, 1), ReduceLROnPlateau(SGD)
EVERY_STEP = {"scheduler": STEP, "interval": "step", "frequency": 2, "name": "rate"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("returned", "schedules"),
    [
        (SGD, []),
        ([SGD], []),
        ((SGD,), []),
        (([SGD], []), []),
        (([SGD], [STEP]), [(STEP, "epoch", 1, None)]),
        (([SGD], STEP), [(STEP, "epoch", 1, None)]),
        (([SGD], [STEP, EVERY_STEP]), [(STEP, "epoch", 1, None), (STEP, "step", 2, None)]),
        ({"optimizer": SGD}, []),
        ({"optimizer": SGD, "lr_scheduler": None}, []),
        ({"optimizer": SGD, "lr_scheduler": EVERY_STEP}, [(STEP, "step", 2, None)]),
        (
            {"optimizer": SGD, "lr_scheduler": PLATEAU, "monitor": "val_loss"},
            [(PLATEAU, "epoch", 1, "val_loss")],
        ),
        (
            [{"optimizer": SGD, "lr_scheduler": {"scheduler": PLATEAU, "monitor": "x"}}],
            [(PLATEAU, "epoch", 1, "x")],
        ),
    ],
)
def test_every_documented_form_is_read(returned: Any, schedules: list[Any]) -> None:
    optimizer, configs = split_configuration(returned)
    assert optimizer is SGD
    assert [(c.scheduler, c.interval, c.frequency, c.monitor) for c in configs] == schedules
    assert [c.reduce_on_plateau for c in configs] == [s[0] is PLATEAU for s in schedules]


@pytest.mark.parametrize(
    ("returned", "words"),
    [
        (None, r"`configure_optimizers` returned None\. Return an optimizer"),
        ([], "`configure_optimizers` returned 0 optimizers"),
        ([SGD, SGD], "`configure_optimizers` returned 2 optimizers"),
        ([{"optimizer": SGD}, {"optimizer": SGD}], "`configure_optimizers` returned 2 optimizers"),
        ({"lr_scheduler": STEP}, "or a dict with the key 'optimizer'"),
        ((SGD, STEP), "Return an optimizer, a list with one optimizer, two lists"),
        (
            {"optimizer": SGD, "lr_scheduler": PLATEAU},
            r"without 'monitor'\. Set it to a logged name",
        ),
        (
            {"optimizer": SGD, "lr_scheduler": {"interval": "step"}},
            "A scheduler config from `configure_optimizers` has no key",
        ),
        (
            {"optimizer": SGD, "lr_scheduler": {**EVERY_STEP, "interval": "day"}},
            "config from `configure_optimizers` has the interval 'day'",
        ),
        (
            {
                "optimizer": SGD,
                "lr_scheduler": {"scheduler": PLATEAU, "monitor": "x", "interval": "step"},
            },
            "Use the interval 'epoch'",
        ),
    ],
)
def test_other_results_are_refused(returned: Any, words: str) -> None:
    with pytest.raises(JobError, match=words):
        split_configuration(returned)


def configure(make: Callable[[Any], Any], **methods: Any) -> torch.optim.Optimizer:
    """What a module configures that has this method, and others."""
    module = type("Own", (Net,), {"configure_optimizers": make, **methods})
    model = Lightning("l", module, PAIRS, PAIRS).build()
    return configured(list(model.parameters()))


def by_step(self: nn.Module) -> Any:
    optimizer = torch.optim.SGD(self.parameters(), lr=0.5)
    return [optimizer], [{"scheduler": StepLR(optimizer, 1, 0.1), "interval": "step"}]


def test_a_configured_schedule_must_be_used() -> None:
    optimizer = configure(by_step)
    with pytest.raises(JobError, match="`configure_optimizers` returns a scheduler that"):
        optimizer.step()
    scheduled(optimizer)
    optimizer.step()


@pytest.mark.parametrize("every", ["epoch", "step"])
def test_a_schedule_keeps_the_interval_that_it_was_configured_with(every: Any) -> None:
    optimizer = configure(by_step)
    schedule: Any = scheduled(optimizer, every)
    optimizer.step()
    schedule.step()  # a learner calls it as the job says
    assert optimizer.param_groups[0]["lr"] == 0.5
    schedule.move("step", 1)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.05)


def test_a_module_may_step_schedulers_itself() -> None:
    class Own:  # no scheduler of torch
        def state_dict(self) -> Any: ...

    def make(self: nn.Module) -> Any:
        return {"optimizer": torch.optim.SGD(self.parameters()), "lr_scheduler": Own()}

    steps: list[Any] = []
    with pytest.raises(
        JobError, match=r"Own is not a torch scheduler\. Define `lr_scheduler_step`"
    ):
        configure(make)
    optimizer = configure(make, lr_scheduler_step=lambda self, *given: steps.append(given))
    schedule: Any = scheduled(optimizer)
    schedule.move("epoch", 1)
    assert steps == [(schedule.configs[0].scheduler, None)]


def test_a_schedule_of_another_optimizer_is_refused() -> None:
    with pytest.raises(JobError, match="Create it for the optimizer that you return"):
        configure(lambda self: ([torch.optim.SGD(self.parameters())], [STEP]))


def test_other_parameters_and_optimizers_are_refused() -> None:
    with pytest.raises(JobError, match="optimizer `configured` works only with a Lightning task"):
        configured([nn.Parameter(torch.ones(1))])
    with pytest.raises(JobError, match="`scheduled` needs a scheduler from `configure_optimizers`"):
        scheduled(SGD)
