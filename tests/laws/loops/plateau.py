"""`ReduceLROnPlateau` follows the training loss, and each epoch appends a line to a log file."""

import torch
from synthetic import seeded, vectors
from torch import nn
from torch.utils.data import DataLoader

import coterie

EPOCHS = 6
NUM_TRAIN = 400

torch.manual_seed(0)
loader = DataLoader(vectors(NUM_TRAIN, 0), batch_size=32, shuffle=True, generator=seeded())
model = nn.Sequential(nn.Linear(64, 16), nn.Tanh(), nn.Linear(16, 4))
criterion = nn.CrossEntropyLoss()
optimizer = torch.optim.Adam(model.parameters(), lr=0.005)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(
    optimizer, factor=0.5, patience=1, threshold=0.25
)
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader)

for epoch in me.epochs(EPOCHS):
    epoch_loss = 0.0
    for features, labels in loader:
        loss = criterion(model(features), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        epoch_loss += loss.item()
    epoch_loss /= len(loader)
    scheduler.step(epoch_loss)
    print(f"Epoch [{epoch + 1}/{EPOCHS}] loss {epoch_loss:.4f}")
    print(f"learning rate {optimizer.param_groups[0]['lr']:.6f}")
    if me.is_first:
        with open("log.csv", "a") as log:
            log.write(f"{epoch + 1},{epoch_loss:.4f}\n")

if me.is_first:
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "final.pt")
