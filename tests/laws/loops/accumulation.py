"""Gradient accumulation by the index of the batch, with a shorter last step in each epoch."""

import torch
from synthetic import seeded, vectors
from torch import nn
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
ACCUMULATION = 4

torch.manual_seed(0)
loader = DataLoader(vectors(400, 0), batch_size=12, shuffle=True, generator=seeded())
model = nn.Sequential(nn.Linear(64, 32), nn.LayerNorm(32), nn.ReLU(), nn.Linear(32, 4))
criterion = nn.CrossEntropyLoss()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader, accumulate=ACCUMULATION)

updates = 0
for epoch in me.epochs(EPOCHS):
    running_loss = 0.0
    optimizer.zero_grad()
    for i, (x, y) in enumerate(loader):
        loss = criterion(model(x), y) / ACCUMULATION
        loss.backward()
        running_loss += loss.item() * ACCUMULATION
        if (i + 1) % ACCUMULATION == 0 or i + 1 == len(loader):
            grad_norm = nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            updates += 1
            if updates % 9 == 4:
                print(f"update {updates}: gradient norm {grad_norm:.4f}")
    print(f"epoch {epoch}: loss {running_loss / len(loader):.4f} after {updates} updates")

if me.is_first:
    torch.save(model.state_dict(), "model.pt")
