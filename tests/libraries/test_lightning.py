"""Lightning modules learn here what they learn with `lightning.Trainer`, and see the same."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset

import coterie
from coterie.leases import Lease
from coterie.tasks.lightning import configured, scheduled
from coterie.training.sample_order import sample_order_of

lightning = pytest.importorskip("lightning", reason="nox -s libraries installs it")
torchmetrics = pytest.importorskip("torchmetrics")

NUM_TRAIN, BATCH, NUM_EPOCHS = 40, 16, 4
INPUTS = torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(0))
PAIRS = TensorDataset(INPUTS, INPUTS.argmax(dim=1))
RECORDED = (  # all that fitting calls, with both
    *("prepare_data", "setup", "configure_model", "on_fit_start", "on_train_start"),
    *("on_train_epoch_start", "on_train_batch_start", "on_before_zero_grad", "on_before_backward"),
    *("on_after_backward", "on_before_optimizer_step", "on_train_batch_end", "on_train_epoch_end"),
    *("on_validation_start", "on_validation_epoch_start", "on_validation_batch_start"),
    *("on_validation_batch_end", "on_validation_epoch_end", "on_validation_end"),
    *("on_train_end", "on_fit_end", "teardown"),
)


class Net(lightning.LightningModule):
    """Logs as most modules do. `notes` outlives the module."""

    notes: list[Any]

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(4, 4)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = nn.functional.cross_entropy(self.inner(batch[0]), batch[1])
        self.log("train_loss", loss, prog_bar=True)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> Any:
        self.log("val_loss", nn.functional.cross_entropy(self.inner(batch[0]), batch[1]))

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.5, momentum=0.9)


class SameOrder:
    """The batches of each epoch, as Coterie draws them."""

    def __init__(self) -> None:
        self.order = sample_order_of(task(Net), seed=0)
        self.data_epoch = -1

    def __len__(self) -> int:
        return -(-NUM_TRAIN // BATCH)

    def __iter__(self) -> Iterator[list[int]]:
        self.data_epoch += 1
        return iter(list(self.order.batches(self.data_epoch, Lease(((0, NUM_TRAIN),), BATCH))))


def task(module: type[nn.Module]) -> coterie.Lightning:
    return coterie.Lightning("net", module, PAIRS, PAIRS)


def fit_by_trainer(module: type[nn.Module], **options: Any) -> dict[str, Tensor]:
    """The weights that Lightning learns."""
    torch.manual_seed(0)
    model = module()
    quiet = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    options = {"max_epochs": NUM_EPOCHS, **dict.fromkeys(quiet, False), **options}
    trainer = lightning.Trainer(accelerator="cpu", num_sanity_val_steps=0, **options)
    trainer.fit(model, DataLoader(PAIRS, batch_sampler=SameOrder()), DataLoader(PAIRS, BATCH))
    return model.state_dict()


def fit_by_coterie(module: type[nn.Module], folder: Path, **options: Any) -> dict[str, Tensor]:
    """The weights that Coterie learns, without the notes of the trial step before the run."""
    one = task(module)
    module.notes = notes = []

    def show(event: dict[str, Any]) -> None:
        if event["kind"] == "run":
            built = [at for at, note in enumerate(notes) if note[0] == "prepare_data"]
            first = built[-1] if built else len(notes)
            del notes[:first]

    options = {"until": {"epochs": NUM_EPOCHS}, "runs": folder, "show": show, **options}
    return coterie.train(one, configured, BATCH, **options).weights()


@pytest.fixture
def fitted(tmp_path: Path) -> Callable[..., tuple[list[Any], list[Any]]]:
    """Fit a module with both, and require equal weights; the notes of each."""

    def fit(module: type[nn.Module], **options: Any) -> tuple[list[Any], list[Any]]:
        module.notes = []
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
            wanted = fit_by_trainer(module)
            theirs = list(module.notes)
            found = fit_by_coterie(module, tmp_path, **options)
        assert found.keys() == wanted.keys()
        for name, value in wanted.items():
            torch.testing.assert_close(found[name], value, rtol=1e-5, atol=1e-7)
        return theirs, list(module.notes)

    return fit


def plateau(monitor: str) -> Callable[[Any], Any]:
    def configure(self: nn.Module) -> Any:
        sgd = torch.optim.SGD(self.parameters(), lr=0.5, momentum=0.9)
        schedule = lr_scheduler.ReduceLROnPlateau(sgd, patience=0, threshold=0.3)
        return {"optimizer": sgd, "lr_scheduler": schedule, "monitor": monitor}

    return configure


def test_hooks_run_in_the_same_order_with_the_same_counts_and_rates(fitted: Any) -> None:
    def record(name: str) -> Any:
        def hook(self: Any, *arguments: Any, **_: Any) -> None:
            rates = [o.param_groups[0]["lr"] for o in self.trainer.optimizers]
            indices = [each for each in arguments if isinstance(each, int)]
            self.notes.append((name, self.current_epoch, self.global_step, *rates, *indices))

        return hook

    hooks = {name: record(name) for name in RECORDED}
    methods = {"configure_optimizers": plateau("val_loss"), **hooks}
    theirs, ours = fitted(type("Recorded", (Net,), methods), scheduler=scheduled)
    # Scores are computed in larger batches.
    theirs, ours = (
        [note for note in notes if not note[0].startswith("on_validation_batch")]
        for notes in (theirs, ours)
    )
    assert ours == theirs
    assert len({note[3] for note in ours if len(note) > 3}) == 3  # the rate fell twice


def by_epoch(self: nn.Module) -> Any:
    adam = torch.optim.Adam(self.parameters(), lr=0.1)
    return [adam], [lr_scheduler.StepLR(adam, 1, 0.5)]


def by_two_steps(self: nn.Module) -> Any:
    adam = torch.optim.Adam(self.parameters(), lr=0.1)
    schedule = lr_scheduler.ExponentialLR(adam, 0.8)
    return [
        {
            "optimizer": adam,
            "lr_scheduler": {"scheduler": schedule, "interval": "step", "frequency": 2},
        }
    ]


def by_both(self: nn.Module) -> Any:
    adam = torch.optim.Adam(self.parameters(), lr=0.1)
    warmup = lr_scheduler.LinearLR(adam, 0.1, total_iters=5)
    every_second = {"scheduler": lr_scheduler.StepLR(adam, 1, 0.5), "frequency": 2}
    return [adam], [{"scheduler": warmup, "interval": "step"}, every_second]


def by_total_steps(self: Any) -> Any:
    adam = torch.optim.Adam(self.parameters(), lr=0.1)
    total = self.trainer.estimated_stepping_batches
    schedule = lr_scheduler.OneCycleLR(adam, max_lr=0.2, total_steps=total)
    return {"optimizer": adam, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


@pytest.mark.parametrize(
    "configure",
    [by_epoch, by_two_steps, by_both, by_total_steps, plateau("val_loss"), plateau("train_loss")],
)
def test_schedules_move_at_the_same_times(fitted: Any, configure: Any) -> None:
    def note_rate(self: Any, *_: Any) -> None:
        self.notes.append(("rate", self.optimizers().param_groups[0]["lr"]))

    methods = {"configure_optimizers": configure, "on_train_batch_start": note_rate}
    theirs, ours = fitted(type("Scheduled", (Net,), methods), scheduler=scheduled)
    assert ours == theirs
    assert len({rate for _, rate in ours}) > 1


class Logging(Net):
    """Uses the arguments of `self.log`."""

    def __init__(self) -> None:
        super().__init__()
        kind = {"task": "multiclass", "num_classes": 4}
        self.train_accuracy = torchmetrics.Accuracy(**kind)
        self.metrics = torchmetrics.MetricCollection(
            {"recall": torchmetrics.Recall(**kind), "f1": torchmetrics.F1Score(**kind)}
        )

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = super().training_step(batch, batch_idx)
        self.train_accuracy(self.inner(batch[0]), batch[1])
        self.log("accuracy", self.train_accuracy, on_step=True, on_epoch=True)
        self.log("highest", loss, on_step=False, on_epoch=True, reduce_fx="max")
        self.log("lowest", loss, on_step=False, on_epoch=True, reduce_fx=torch.min)
        self.log("count", 1.0, on_step=False, on_epoch=True, reduce_fx="sum")
        self.log(
            "first_heavy", loss, on_step=False, on_epoch=True, batch_size=100 // (batch_idx + 1)
        )
        self.log_dict({"a": loss, "b": 2 * loss}, on_epoch=True, logger=False)
        return {"loss": loss, "more": 1}

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        self.log("from_outputs", outputs["loss"] + outputs["more"])

    def validation_step(self, batch: Any, batch_idx: int) -> Any:
        super().validation_step(batch, batch_idx)
        self.metrics(self.inner(batch[0]), batch[1])
        self.log_dict(self.metrics)

    def on_validation_epoch_end(self) -> None:
        self.log("epochs", float(self.current_epoch))

    def on_train_epoch_end(self) -> None:
        self.log("late", 2.0 * self.trainer.callback_metrics["count"])
        metrics = self.trainer.callback_metrics
        self.notes.append(("epoch", {name: float(value) for name, value in metrics.items()}))

    configure_optimizers = plateau("val_loss")


def test_logged_values_are_the_same(fitted: Any) -> None:
    theirs, ours = fitted(Logging, scheduler=scheduled)
    assert len(ours) == len(theirs) == NUM_EPOCHS
    for (_, own), (_, wanted) in zip(ours, theirs, strict=True):
        assert own == pytest.approx(wanted, rel=1e-5)


class Partial(Net):
    """Builds, freezes and unfreezes parts in its hooks, clips, and keeps a part in eval mode."""

    def setup(self, stage: str) -> None:
        self.inner.requires_grad_(False)

    def configure_model(self) -> None:
        self.norm, self.head = nn.BatchNorm1d(4).eval(), nn.Linear(4, 4)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        scores = self.head(self.norm(self.inner(batch[0])))
        return nn.functional.cross_entropy(scores, batch[1])

    def validation_step(self, batch: Any, batch_idx: int) -> Any:
        self.log("val_loss", self.training_step(batch, batch_idx))

    def on_train_epoch_start(self) -> None:
        self.inner.requires_grad_(self.current_epoch >= 2)

    def configure_gradient_clipping(
        self, optimizer: Any, gradient_clip_val: Any, gradient_clip_algorithm: Any
    ) -> None:
        self.clip_gradients(optimizer, gradient_clip_val=0.1, gradient_clip_algorithm="norm")


def test_a_module_may_change_itself_and_its_gradients(fitted: Any) -> None:
    fitted(Partial)


def test_a_step_without_a_loss_is_skipped(fitted: Any) -> None:
    class Skipping(Net):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return None if batch_idx == 1 else super().training_step(batch, batch_idx)

    fitted(Skipping)


def test_a_module_that_needs_the_trainer_itself_is_refused_before_the_run(tmp_path: Path) -> None:
    class Scaling(Net):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return super().training_step(batch, batch_idx) / self.trainer.world_size

    with pytest.raises(coterie.JobError, match=r"self\.trainer\.world_size is not available"):
        fit_by_coterie(Scaling, tmp_path)
    assert not list(tmp_path.iterdir())


def test_a_module_goes_on_where_it_was(tmp_path: Path) -> None:
    class Resumed(Net):
        configure_optimizers = plateau("val_loss")

    given = {"scheduler": scheduled, "show": lambda event: None}
    first = coterie.train(task(Resumed), configured, BATCH, {"steps": 4}, runs=tmp_path, **given)
    then = coterie.train(
        task(Resumed), configured, BATCH, {"epochs": 4}, runs=tmp_path, resume=first.folder, **given
    )
    whole = fit_by_coterie(Resumed, tmp_path / "whole", scheduler=scheduled)
    for name, value in then.weights().items():
        assert torch.equal(value, whole[name])
