"""Lightning modules as tasks; compared with Lightning itself in tests/libraries."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.config.task_specs import LightningSpec
from coterie.errors import JobError
from coterie.tasks.building.kinds import from_spec, validate_task
from coterie.tasks.hooks import NoLoss
from coterie.tasks.lightning import Lightning, configured, scheduled
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.support.lightning_modules import INPUTS, PAIRS, Meter, Net

HOOKS = (
    *("prepare_data", "setup", "configure_model", "on_fit_start", "on_train_start"),
    *("on_train_epoch_start", "on_train_batch_start", "on_before_zero_grad", "on_before_backward"),
    *("on_after_backward", "on_before_optimizer_step", "configure_gradient_clipping"),
    *("on_train_batch_end", "on_train_epoch_end", "on_train_end", "on_fit_end", "teardown"),
)


def train_set() -> TensorDataset:
    return PAIRS


def task(model: Any = Net, **changes: Any) -> Lightning:
    return Lightning(**{"name": "l", "model": model, "train": PAIRS, "test": PAIRS, **changes})


class WithEnd(Net):
    def on_validation_epoch_end(self) -> None:
        self.log("seen", 7.0)


class Silent(Net):
    def validation_step(self, batch: Any, batch_idx: int) -> None: ...


class Sometimes(Net):
    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return super().training_step(batch, batch_idx) if len(batch[0]) > 1 else None


def test_training_uses_its_step_and_its_optimizer() -> None:
    one = validate_task(task())
    model, plain = one.build(), Net()
    plain.load_state_dict(model.state_dict())
    optimizer = configured(list(model.parameters()))
    one.loss(model, one.fetch(range(100))).backward()
    optimizer.step()
    plain.log = lambda *_: None
    plain.training_step(one.fetch(range(100)).data, 0)["loss"].backward()
    plain.configure_optimizers().step()
    assert all(map(torch.equal, model.parameters(), plain.parameters()))


def test_scores_are_means_over_the_test_set() -> None:
    one = task(metrics=["val_acc"])
    model = one.build()
    scores = model.inner(INPUTS)
    found = one.score(model)
    assert found["val_acc"] == pytest.approx((scores.argmax(dim=1) == PAIRS[:][1]).float().mean())
    assert found["test_loss"] == pytest.approx(F.cross_entropy(scores, PAIRS[:][1]).item())
    assert model.training


def test_a_module_that_no_task_built_is_scored_and_left_as_it_was() -> None:
    model = WithEnd()
    attributes = set(vars(model))
    assert task(WithEnd, metrics=["seen"]).score(model)["seen"] == 7.0
    assert set(vars(model)) - attributes <= {"trainer"}
    assert model.trainer is None


def test_a_step_may_return_nothing() -> None:
    one = task(Sometimes)
    model = one.build()
    assert one.loss(model, one.fetch([0, 1])).requires_grad
    with pytest.raises(NoLoss):
        one.loss(model, one.fetch([0]))


def test_a_step_without_a_loss_is_refused() -> None:
    class Lossless(Net):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return {"scores": self.inner(batch[0])}

    with pytest.raises(JobError, match="Return the loss tensor, or a dict with it under 'loss'"):
        validate_task(task(Lossless))


@pytest.mark.parametrize(
    ("module", "metrics", "words"),
    [
        (Net, ["f1"], r"does not log f1\. It logs val_loss, val_acc"),
        (Silent, [], "Return the loss, or log it as val_loss"),
    ],
)
def test_scores_that_are_not_logged_are_missed(
    module: type[nn.Module], metrics: list[str], words: str
) -> None:
    with pytest.raises(JobError, match=words):
        task(module, metrics=metrics).score(module())


def test_validation_is_tried_before_the_run() -> None:
    class Ranked(Net):
        def validation_step(self, batch: Any, batch_idx: int) -> Any:
            if len(batch[0]) < 10:
                raise ValueError("expected samples of both classes")

    class Scaled(Net):
        def validation_step(self, batch: Any, batch_idx: int) -> Any:
            return self.trainer.world_size

    with pytest.raises(JobError, match=r"l: `validation_step` does not log f1\. It logs val_loss"):
        validate_task(task(metrics=["f1"]))
    with pytest.raises(JobError, match=r"self\.trainer\.world_size is not available"):
        validate_task(task(Scaled))
    with pytest.warns(UserWarning, match="on 2 samples failed: ValueError: expected samples of"):
        validate_task(task(Ranked))


def test_a_job_file_can_describe_it() -> None:
    here = f"{__name__}:"
    spec = LightningSpec(model=f"{here}Net", train=f"{here}train_set", test=f"{here}train_set")
    assert spec.scores == ()
    assert from_spec("l", spec, ".").num_train == 700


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


def test_a_training_step_computes_in_the_precision_of_the_task() -> None:
    learner = ModelLearner(LearnerSetup(task(precision="bfloat16"), torch.optim.SGD))
    layer = next(each for each in learner.model.modules() if isinstance(each, nn.Linear))
    computed: list[torch.dtype] = []
    layer.register_forward_hook(lambda _, inputs, output: computed.append(output.dtype))
    learner.step([0, 1])
    learner.score()
    assert (computed[0], computed[-1]) == (torch.bfloat16, torch.float32)
