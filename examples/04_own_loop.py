"""Run your own training loop on one device or on several agents.

python examples/04_own_loop.py
coterie run --agents 3 examples/04_own_loop.py --epochs 8
"""

from __future__ import annotations

import argparse

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import coterie
from coterie.tasks import digits


def accuracy(model: nn.Module, device: str) -> float:
    """Compute the accuracy on the test set."""
    images, labels = digits.test_set()[:]
    model.eval()
    with torch.no_grad():
        correct = model(images.to(device)).argmax(dim=1) == labels.to(device)
    model.train()
    return correct.float().mean().item()


def main(num_epochs: int) -> None:
    torch.manual_seed(0)
    model = digits.model(width=8)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.005)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, num_epochs)
    # The batch size is global. Each agent gets a share that matches its speed.
    loader = DataLoader(digits.train_set(), batch_size=128, shuffle=True)

    me = coterie.join()
    model, optimizer, loader, scheduler = me.prepare(model, optimizer, loader, scheduler)
    me.clip_grad_norm_(1.0)
    for epoch in me.epochs(num_epochs):
        for images, labels in loader:
            loss = F.cross_entropy(model(images), labels)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
        if me.is_first:
            score = accuracy(model, me.device)
            me.print(f"epoch {epoch}: accuracy {score:.3f}")
            me.score(accuracy=score)  # the run keeps the best weights


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=8)
    main(parser.parse_args().epochs)
