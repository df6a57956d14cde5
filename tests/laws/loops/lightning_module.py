"""A Lightning module with `self.log`, a CSV logger, and a test of the best checkpoint."""

import lightning as L
import torch
import torch.nn.functional as F
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from synthetic import seeded, vectors
from torch import nn
from torch.utils.data import DataLoader

EPOCHS = 4


class Classifier(L.LightningModule):
    def __init__(self, lr=0.002):
        super().__init__()
        self.save_hyperparameters()
        self.net = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 4))

    def score(self, batch, stage):
        x, y = batch
        logits = self.net(x)
        loss = F.cross_entropy(logits, y)
        accuracy = (logits.argmax(1) == y).float().mean()
        self.log(f"{stage}_loss", loss, on_step=False, on_epoch=True)
        self.log(f"{stage}_acc", accuracy, on_step=False, on_epoch=True)
        return loss

    def training_step(self, batch, batch_idx):
        loss = self.score(batch, "train")
        self.log("batch_loss", loss)
        return loss

    def validation_step(self, batch, batch_idx):
        self.score(batch, "val")

    def test_step(self, batch, batch_idx):
        self.score(batch, "test")

    def on_train_epoch_end(self):
        metrics = sorted(self.trainer.callback_metrics.items())
        self.print(f"step {self.global_step}:", *(f"{name} {x:.4f}" for name, x in metrics))

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=self.hparams.lr)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]


L.seed_everything(0)
train_loader = DataLoader(vectors(400, 0), batch_size=32, shuffle=True, generator=seeded())
val_loader = DataLoader(vectors(80, 1), batch_size=32)
checkpoint = ModelCheckpoint("checkpoints", filename="best", monitor="val_loss")
trainer = L.Trainer(
    max_epochs=EPOCHS,
    callbacks=[checkpoint],
    logger=CSVLogger("logs"),
    log_every_n_steps=5,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(Classifier(), train_loader, val_loader)
print(f"lowest validation loss {checkpoint.best_model_score:.4f}")
(result,) = trainer.test(
    dataloaders=DataLoader(vectors(80, 2), 32), ckpt_path="best", verbose=False
)
print(f"test loss {result['test_loss']:.4f}, accuracy {result['test_acc']:.4f}")
