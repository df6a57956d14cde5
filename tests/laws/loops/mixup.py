"""Mixup with label smoothing, which mixes each batch with its reverse by a seeded weight."""

import numpy as np
import torch
from synthetic import images, seeded
from torch import nn
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4

torch.manual_seed(0)
rng = np.random.default_rng(0)
loader = DataLoader(images(400, 0), batch_size=32, shuffle=True, generator=seeded())
test_x, test_y = images(80, 1).tensors
model = nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 4))
criterion = nn.CrossEntropyLoss(label_smoothing=0.1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9, nesterov=True)
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader)


def mixup(x, y, alpha=0.8):
    lam = float(rng.beta(alpha, alpha))
    return lam * x + (1 - lam) * x.flip(0), y, y.flip(0), lam


for epoch in me.epochs(EPOCHS):
    model.train()
    train_loss, correct, total = 0.0, 0.0, 0
    for inputs, targets in loader:
        inputs, targets_a, targets_b, lam = mixup(inputs, targets)
        outputs = model(inputs)
        loss = lam * criterion(outputs, targets_a) + (1 - lam) * criterion(outputs, targets_b)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

        train_loss += loss.item()
        predicted = outputs.argmax(1)
        total += targets.size(0)
        correct += lam * predicted.eq(targets_a).sum().item()
        correct += (1 - lam) * predicted.eq(targets_b).sum().item()
    model.eval()
    with torch.no_grad():
        accuracy = (model(test_x).argmax(1) == test_y).float().mean()
    print(f"epoch {epoch}: loss {train_loss / len(loader):.4f}, correct {correct:.2f}/{total}")
    print(f"test accuracy {accuracy:.4f}")

if me.is_first:
    torch.save(model.state_dict(), "model.pt")
