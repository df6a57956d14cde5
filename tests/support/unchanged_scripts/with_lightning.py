"""A Lightning script with accumulation, clipping, schedulers, checkpoints and early stopping."""

import importlib

import torch
import torchmetrics
from script_parts import build, may_fail, options
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

pl = importlib.import_module(options.get("package", "lightning.pytorch"))
net, train, test = build()


class Classifier(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.num_batches = net, 0
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=3)

    def training_step(self, batch, batch_idx):
        may_fail(f"{self.current_epoch}.{batch_idx}")
        self.num_batches += 1
        logits = self.net(batch[0])
        loss = nn.functional.cross_entropy(logits * (1 + self.num_batches / 50), batch[1])
        self.accuracy(logits, batch[1])
        self.log("loss", loss, on_epoch=True)
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        if self.trainer.is_global_zero and self.global_step == options.get("stop_at"):
            self.trainer.should_stop = True
        return loss

    def validation_step(self, batch):
        if not self.trainer.sanity_checking:
            may_fail(f"{self.current_epoch}.evaluation")
        self.log("val_loss", nn.functional.cross_entropy(self.net(batch[0]), batch[1]))

    def configure_optimizers(self):
        sgd = torch.optim.SGD(self.parameters(), lr=0.2, momentum=0.9)
        warmup = lr_scheduler.LinearLR(sgd, total_iters=self.trainer.estimated_stepping_batches)
        plateau = lr_scheduler.ReduceLROnPlateau(sgd, factor=0.7, patience=1)
        by_step = {"scheduler": warmup, "interval": "step"}
        return [sgd], [by_step, {"scheduler": plateau, "monitor": "val_loss"}]


class Checkpoints(pl.callbacks.ModelCheckpoint):
    def _remove_checkpoint(self, trainer, filepath):
        may_fail("removal")
        super()._remove_checkpoint(trainer, filepath)


checkpoints = Checkpoints if "removal" in options.get("kills", []) else pl.callbacks.ModelCheckpoint
callbacks = [
    pl.callbacks.EarlyStopping("val_loss", patience=options.get("patience", 99)),
    checkpoints(monitor="val_loss", save_top_k=2, save_last=True),
    *([pl.callbacks.EMAWeightAveraging(decay=0.9)] if options.get("averages") else []),
]
settings = {"max_epochs": 8, "accumulate_grad_batches": 2, "gradient_clip_val": 0.4}
trainer = pl.Trainer(
    callbacks=callbacks,
    logger=pl.loggers.CSVLogger(options.get("logs", ".")),
    log_every_n_steps=2,
    enable_progress_bar=False,
    **settings | options.get("trainer", {}),
)
model = Classifier()
loaders = DataLoader(train, 13, shuffle=True), DataLoader(test, 5)
trainer.fit(model, *loaders, ckpt_path=options.get("checkpoint"))
weights = {name: value.clone() for name, value in model.state_dict().items()}
best = trainer.validate(dataloaders=loaders[1], ckpt_path="best", verbose=False)
if trainer.is_global_zero:
    torch.save({"weights": weights, "best": best, "epoch": trainer.current_epoch}, "result.pt")
