"""A Lightning script."""

import lightning
import parts
import torch
from torch.utils.data import DataLoader


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = parts.make_model()

    def training_step(self, batch):
        return torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)


precision = "16-mixed" if parts.HAS_GPU else "32-true"
trainer = lightning.Trainer(max_epochs=2, precision=precision, barebones=True)
trainer.fit(model := Classifier(), DataLoader(parts.DATA, 12))
if trainer.is_global_zero:
    parts.save(model, trainer.strategy.root_device)
