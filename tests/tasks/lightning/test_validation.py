"""Validation calls its hooks, and leaves the module as it was."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from coterie.errors import JobError
from coterie.tasks.lightning import Lightning, configured, scheduled
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.support.lightning_modules import PAIRS, Meter, Net


class Hooked(Net):
    def __init__(self) -> None:
        super().__init__()
        self.meter, self.calls = Meter(), []

    def on_validation_start(self) -> None:
        self.calls.append(("start", self.training, torch.is_grad_enabled()))

    def on_validation_batch_start(self, batch: Any, batch_idx: int) -> None:
        self.calls.append(("batch", batch_idx, len(batch[0])))

    def validation_step(self, batch: Any, batch_idx: int) -> Any:
        self.meter(torch.tensor(float(batch_idx)))
        self.log("meter", self.meter)
        return super().training_step(batch, batch_idx)["loss"]

    def on_validation_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        self.calls.append(("ended", outputs.dim()))

    def on_validation_epoch_end(self) -> None:
        self.calls.append(("epoch", self.trainer.callback_metrics["meter"].item()))


def test_hooks_see_the_pass_and_metrics_begin_at_zero() -> None:
    task = Lightning("l", Hooked, PAIRS, PAIRS, metrics=["meter"])
    model = task.build()
    model.inner.eval()  # frozen by the user
    for _ in range(2):
        assert task.score(model)["meter"] == 0.5
        batches = [("batch", 0, 512), ("ended", 0), ("batch", 1, 188), ("ended", 0)]
        assert model.calls == [("start", False, False), *batches, ("epoch", 0.5)]
        model.calls.clear()
    assert (model.training, model.inner.training) == (True, False)


def test_a_module_may_choose_its_modes() -> None:
    class Own(Hooked):
        def on_validation_model_eval(self) -> None:
            self.inner.eval()

    task = Lightning("l", Own, PAIRS, PAIRS)
    model = task.build()
    task.score(model)
    assert model.calls[0] == ("start", True, False)
    assert model.inner.training


def watching(name: str, **settings: Any) -> ModelLearner:
    class Watching(Net):
        def configure_optimizers(self) -> Any:
            sgd = torch.optim.SGD(self.parameters(), lr=0.1)
            plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(sgd)
            return [sgd], [{"scheduler": plateau, "monitor": name, **settings}]

    task = Lightning("l", Watching, PAIRS, PAIRS)
    return ModelLearner(LearnerSetup(task, configured, scheduled))


@pytest.mark.parametrize("name", ["val_acc", "train_loss"])
def test_scores_hold_what_a_schedule_watches(name: str) -> None:
    learner = watching(name)
    learner.step([0, 1])
    assert learner.score().keys() == {"test_loss", name}


def test_a_schedule_that_watches_nothing_is_refused() -> None:
    learner = watching("f1")
    learner.score()  # an agent that has trained nothing cannot tell
    learner.step([0, 1])
    with pytest.raises(
        JobError, match="scheduler monitors f1, but the module logs only train_loss"
    ):
        learner.score()
    lenient = watching("f1", strict=False)
    lenient.step([0, 1])
    assert lenient.score().keys() == {"test_loss"}
