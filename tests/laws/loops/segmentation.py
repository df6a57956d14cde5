"""A small U-Net with batches as dicts, a gradient scaler, and a Dice loss over the whole batch."""

from pathlib import Path

import torch
import torch.nn.functional as F
from synthetic import images, seeded
from torch import nn
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
USE_AMP = torch.cuda.is_available()


class UNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Conv2d(1, 4, 3, padding=1)
        self.down = nn.Sequential(nn.MaxPool2d(2), nn.Conv2d(4, 8, 3, padding=1), nn.ReLU())
        self.up = nn.ConvTranspose2d(8, 4, 2, stride=2)
        self.last = nn.Conv2d(8, 1, 1)

    def forward(self, x):
        skip = F.relu(self.first(x))
        return self.last(torch.cat([skip, self.up(self.down(skip))], dim=1))


def dice(probabilities, masks, smooth=1.0):
    probabilities, masks = probabilities.reshape(-1), masks.reshape(-1)
    overlap = (probabilities * masks).sum()
    return (2 * overlap + smooth) / (probabilities.sum() + masks.sum() + smooth)


def scans(num, seed):
    return [{"image": x, "mask": (x > 0.5 * y - 0.5).float()} for x, y in images(num, seed)]


torch.manual_seed(0)
train_loader = DataLoader(scans(200, 0), batch_size=16, shuffle=True, generator=seeded())
val_loader = DataLoader(scans(48, 1), batch_size=16)
model = UNet()
optimizer = torch.optim.RMSprop(model.parameters(), lr=0.002)
scaler = torch.amp.GradScaler(enabled=USE_AMP)
me = coterie.join()
model, optimizer, train_loader = me.prepare(model, optimizer, train_loader)

for epoch in me.epochs(EPOCHS):
    model.train()
    epoch_loss = 0
    for batch in train_loader:
        with torch.autocast("cuda" if USE_AMP else "cpu", enabled=USE_AMP):
            logits = model(batch["image"])
            loss = F.binary_cross_entropy_with_logits(logits, batch["mask"])
            loss += 1 - dice(logits.sigmoid(), batch["mask"])
        optimizer.zero_grad(set_to_none=True)
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        epoch_loss += loss.item()

    model.eval()
    with torch.inference_mode():
        scores = [dice(model(batch["image"]).sigmoid(), batch["mask"]) for batch in val_loader]
    print(f"epoch {epoch}: summed loss {epoch_loss:.4f}, Dice {sum(scores) / len(scores):.4f}")
    if me.is_first:
        Path("checkpoints").mkdir(exist_ok=True)
        torch.save(model.state_dict(), f"checkpoints/epoch{epoch}.pth")
