"""Unbalanced classes in a class-based trainer, with a weighted loss and a confusion matrix."""

import numpy as np
import torch
from synthetic import seeded, vectors
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import coterie

EPOCHS = 4


class Solver:
    def __init__(self, features, labels):
        dataset = TensorDataset(features, labels)
        self.loader = DataLoader(dataset, batch_size=32, shuffle=True, generator=seeded())
        self.model = nn.Sequential(nn.Linear(64, 16), nn.ReLU(), nn.Linear(16, 2))
        self.criterion = nn.CrossEntropyLoss(weight=len(labels) / (2 * torch.bincount(labels)))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05)
        self.model, self.optimizer, self.loader = me.prepare(
            self.model, self.optimizer, self.loader
        )
        self.recalls = []

    def train_epoch(self):
        confusion = np.zeros((2, 2), dtype=int)
        total_loss = 0.0
        for x, y in self.loader:
            self.optimizer.zero_grad()
            logits = self.model(x)
            loss = self.criterion(logits, y)
            loss.backward()
            self.optimizer.step()
            total_loss += loss.item() * len(y)
            for truth, guess in zip(y.tolist(), logits.argmax(1).tolist(), strict=True):
                confusion[truth, guess] += 1
        return total_loss / len(self.loader.dataset), confusion

    def fit(self):
        for epoch in me.epochs(EPOCHS):
            loss, confusion = self.train_epoch()
            support = confusion.sum(axis=1)
            recall = (confusion.diagonal() / support).mean()
            self.recalls.append(recall)
            print(f"epoch {epoch}: loss {loss:.4f}, recall {recall:.4f}, support {support}")


torch.manual_seed(0)
me = coterie.join()
features, classes = vectors(400, 0).tensors
solver = Solver(features, (classes == 0).long())
solver.fit()
if me.is_first:
    np.save("recalls.npy", np.array(solver.recalls))
    torch.save(solver.model.state_dict(), "model.pt")
