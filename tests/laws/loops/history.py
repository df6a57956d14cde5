"""A notebook's style: lists of history, and scikit-learn's metrics of collected predictions."""

import json

import torch
from sklearn.metrics import accuracy_score, f1_score
from synthetic import seeded, vectors
from torch import nn
from torch.utils.data import DataLoader, random_split

import coterie

EPOCHS = 4
NUM_TRAIN = 400

torch.manual_seed(42)
dataset = vectors(NUM_TRAIN + NUM_TRAIN // 5, 0)
train_set, val_set = random_split(dataset, [NUM_TRAIN, NUM_TRAIN // 5], generator=seeded(42))
train_loader = DataLoader(train_set, batch_size=32, shuffle=True, generator=seeded())
val_loader = DataLoader(val_set, batch_size=32)
model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 4))
criterion = nn.CrossEntropyLoss()
optimizer = torch.optim.Adam(model.parameters(), lr=0.002)
me = coterie.join()
model, optimizer, train_loader = me.prepare(model, optimizer, train_loader)

history = {"train_loss": [], "train_f1": [], "val_accuracy": []}
for epoch in me.epochs(EPOCHS):
    model.train()
    losses, all_preds, all_labels = [], [], []
    for x, y in train_loader:
        optimizer.zero_grad()
        logits = model(x)
        loss = criterion(logits, y)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
        all_preds.extend(logits.argmax(dim=1).cpu().numpy())
        all_labels.extend(y.cpu().numpy())
    history["train_loss"].append(sum(losses) / len(losses))
    history["train_f1"].append(f1_score(all_labels, all_preds, average="macro"))

    model.eval()
    val_preds, val_labels = [], []
    with torch.no_grad():
        for x, y in val_loader:
            val_preds.append(model(x).argmax(dim=1))
            val_labels.append(y)
    history["val_accuracy"].append(accuracy_score(torch.cat(val_labels), torch.cat(val_preds)))
    figures = ", ".join(f"{name} {values[-1]:.4f}" for name, values in history.items())
    print(f"Epoch {epoch + 1}, {len(losses)} batches, {len(all_preds)} predictions: {figures}")

if me.is_first:
    with open("history.json", "w") as file:
        json.dump(history, file)
    torch.save(model.state_dict(), "model.pt")
