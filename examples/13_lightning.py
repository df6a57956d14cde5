"""Train a LightningModule without Lightning's Trainer.

python examples/13_lightning.py
python examples/13_lightning.py --agents 2
"""

from __future__ import annotations

import argparse
from typing import Any

import lightning
import torch
import torch.nn.functional as F
from torch import Tensor

import coterie
from coterie.tasks import digits
from coterie.tasks.lightning import configured, scheduled


class Digits(lightning.LightningModule):
    """An ordinary LightningModule, with no changes for Coterie."""

    def __init__(self) -> None:
        super().__init__()
        self.net = digits.model(width=8)

    def forward(self, images: Tensor) -> Tensor:
        return self.net(images)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        images, labels = batch
        loss = F.cross_entropy(self(images), labels)
        self.log("train_loss", loss)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        images, labels = batch
        logits = self(images)
        self.log("val_loss", F.cross_entropy(logits, labels))
        self.log("val_acc", (logits.argmax(dim=1) == labels).float().mean())

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(
            [
                {"params": [p for p in self.parameters() if p.dim() > 1], "weight_decay": 0.01},
                {"params": [p for p in self.parameters() if p.dim() <= 1], "weight_decay": 0.0},
            ],
            lr=0.005,
        )
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)]


def main(num_agents: int, num_epochs: int) -> None:
    task = coterie.Lightning(
        "lightning-digits", Digits, digits.train_set, digits.test_set, metrics=["val_acc"]
    )
    result = coterie.train(
        task,
        optimizer=configured,
        scheduler=scheduled,
        batch=64,
        until={"val_acc": 0.95, "epochs": num_epochs},
        agents={"local": num_agents, "join_timeout_s": 300},  # allow for slow imports
    )
    print({name: round(value, 3) for name, value in result.summary["metrics"].items()})


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--agents", type=int, default=1)
    parser.add_argument("--epochs", type=int, default=5)
    args = parser.parse_args()
    main(args.agents, args.epochs)
