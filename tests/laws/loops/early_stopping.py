"""A regression that keeps the weights with the lowest validation loss, and stops early."""

import numpy as np
import torch
from synthetic import prices, seeded
from torch import nn
from torch.utils.data import DataLoader

import coterie

EPOCHS = 12
NUM_TRAIN = 400
PATIENCE = 3

torch.manual_seed(0)
train_loader = DataLoader(prices(NUM_TRAIN, 0), batch_size=32, shuffle=True, generator=seeded())
x_val, y_val = prices(NUM_TRAIN // 5, 1).tensors
model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 1))
criterion = nn.MSELoss()
optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
me = coterie.join()
model, optimizer, train_loader = me.prepare(model, optimizer, train_loader)

min_loss = np.inf
bad_epochs = 0
for epoch in me.epochs(EPOCHS):
    model.train()
    batch_losses = []
    for x, y in train_loader:
        optimizer.zero_grad()
        loss = criterion(model(x), y)
        loss.backward()
        optimizer.step()
        batch_losses.append(loss.item())

    model.eval()
    with torch.no_grad():
        val_loss = criterion(model(x_val), y_val).item()
    print(f"epoch {epoch}: train {np.mean(batch_losses):.4f}, validation {val_loss:.4f}")
    if val_loss < min_loss - 0.05:
        min_loss = val_loss
        bad_epochs = 0
        if me.is_first:
            torch.save(model.state_dict(), "best.pt")
    else:
        bad_epochs += 1
        if bad_epochs >= PATIENCE:
            print("Stopping early")
            break

print(f"lowest validation loss {min_loss:.4f}")
