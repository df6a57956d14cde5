"""Lightning modules as tasks; compared with Lightning itself in tests/libraries."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from coterie.config.task_specs import LightningSpec
from coterie.errors import JobError
from coterie.tasks.hooks import NoLoss
from coterie.tasks.kinds import from_spec, validate_task
from coterie.tasks.lightning import Lightning, configured
from tests.support.lightning_modules import INPUTS, PAIRS, Net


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
