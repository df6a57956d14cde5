"""A learner calls the hooks of a module in the order of Lightning's Trainer."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.tasks.lightning import Lightning, configured, scheduled
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.support.lightning_modules import PAIRS, Meter, Net

HOOKS = (
    *("prepare_data", "setup", "configure_model", "on_fit_start", "on_train_start"),
    *("on_train_epoch_start", "on_train_batch_start", "on_before_zero_grad", "on_before_backward"),
    *("on_after_backward", "on_before_optimizer_step", "configure_gradient_clipping"),
    *("on_train_batch_end", "on_train_epoch_end", "on_train_end", "on_fit_end", "teardown"),
)


def learner(module: type[nn.Module], **setup: Any) -> ModelLearner:
    task = Lightning("l", module, PAIRS, PAIRS)
    return ModelLearner(LearnerSetup(task, configured, **setup))


def test_hooks_run_in_order_with_the_counts_of_the_learner() -> None:
    calls: list[tuple[str, int, int]] = []

    def hook(name: str) -> Any:
        def call(self: Any, *_: Any, **__: Any) -> None:
            calls.append((name, self.trainer.current_epoch, self.trainer.global_step))

        return call

    made = learner(type("Hooked", (Net,), {name: hook(name) for name in HOOKS}))
    made.hooks.before_epoch()
    made.step([0, 1])
    made.end_epoch(1, None)
    made.hooks.finish()
    assert [name for name, _, _ in calls] == list(HOOKS)
    counts = {name: numbers for name, *numbers in calls}
    assert counts["on_before_optimizer_step"] == [0, 0]
    assert counts["on_train_batch_end"] == counts["on_train_epoch_end"] == [0, 1]
    assert counts["on_train_end"] == [1, 1]


def test_hooks_see_the_gradient_of_all_agents() -> None:
    class Clipping(Net):
        def configure_gradient_clipping(self, optimizer: Any, **_: Any) -> None:
            self.seen = self.inner.bias.grad.clone()
            nn.utils.clip_grad_norm_(self.parameters(), 1.0)

    made = learner(Clipping)
    own_loss, gradient_N = made.gradient([0, 1])
    assert own_loss > 0
    made.apply_gradient(torch.full_like(gradient_N, 3.0))
    assert torch.equal(made.model.seen, torch.full((2,), 3.0))
    assert torch.cat([p.grad.flatten() for p in made.model.parameters()]).norm().item() <= 1.0


def test_what_setup_builds_and_freezes_is_what_is_trained() -> None:
    class Late(Net):
        def setup(self, stage: str) -> None:
            self.inner.requires_grad_(False)

        def configure_model(self) -> None:
            self.head = nn.Linear(2, 2)

        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            return nn.functional.cross_entropy(self.head(self.inner(batch[0])), batch[1])

        def on_train_epoch_start(self) -> None:
            self.inner.requires_grad_(self.trainer.current_epoch > 0)

    made = learner(Late)
    assert made.layout.names == ("head.weight", "head.bias")
    before = made.model.inner.weight.clone()
    for data_epoch in (1, 2):
        made.hooks.before_epoch()
        made.step([0, 1])
        assert torch.equal(before, made.model.inner.weight) == (data_epoch == 1)
        made.end_epoch(data_epoch, None)
    assert len(made.layout.names) == 4


def test_batches_are_counted_and_their_metrics_are_those_of_one_epoch() -> None:
    class Counting(Net):
        def __init__(self) -> None:
            super().__init__()
            self.meter, self.seen = Meter(), []

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            self.meter(torch.tensor(float(batch_idx)))
            self.log("mean", self.meter, on_step=False, on_epoch=True)
            return super().training_step(batch, batch_idx)

        def on_train_epoch_end(self) -> None:
            self.seen.append(self.trainer.callback_metrics["mean"].item())

    made = learner(Counting)
    for data_epoch, num_steps in ((1, 3), (2, 5)):
        for _ in range(num_steps):
            made.step([0, 1])
        made.end_epoch(data_epoch, None)
    assert made.model.seen == [1.0, 2.0]


def test_counts_go_on_after_a_restore() -> None:
    first, second = learner(Net), learner(Net)
    for _ in range(3):
        first.step([0, 1])
    second.restore(first.weights(), first.private_state())
    assert (second.model.trainer.global_step, second.progress.num_epoch_steps) == (3, 3)


def test_a_schedule_by_steps_counts_those_of_its_epoch() -> None:
    class Halving(Net):
        def configure_optimizers(self) -> Any:
            sgd = torch.optim.SGD(self.parameters(), lr=1.0)
            half = torch.optim.lr_scheduler.StepLR(sgd, 1, 0.5)
            return [sgd], [{"scheduler": half, "interval": "step", "frequency": 2}]

    made, rates = learner(Halving, scheduler=scheduled), []
    for data_epoch in (1, 2):
        for _ in range(3):
            made.step([0, 1])
            rates.append(made.optimizer.param_groups[0]["lr"])
        made.end_epoch(data_epoch, None)
    assert rates == [1, 0.5, 0.5, 0.5, 0.25, 0.25]


def test_a_batch_without_a_loss_moves_nothing_but_the_counts() -> None:
    class Idle(Net):
        def training_step(self, batch: Any, batch_idx: int) -> None: ...

    made = learner(Idle)
    before = made.vector()
    assert made.step([0, 1]) == 0.0
    loss, gradient_N = made.gradient([0, 1])
    assert (loss, made.stated_weight) == (0.0, 0.0)
    made.apply_gradient(gradient_N)
    assert torch.equal(made.vector(), before)
    assert made.num_steps == 2


def test_an_epoch_cannot_be_ended_by_one_agent() -> None:
    class Ending(Net):
        def on_train_batch_start(self, batch: Any, batch_idx: int) -> int:
            return -1

    with pytest.raises(JobError, match=r"would end the epoch on only one agent\. Return nothing"):
        learner(Ending).step([0, 1])
