"""A recommender with embeddings of users and items, whose loss has a penalty on the weights."""

import math

import numpy as np
import torch
from synthetic import seeded
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import coterie

EPOCHS = 4
NUM_USERS = 30
NUM_ITEMS = 20


class Factorisation(nn.Module):
    def __init__(self, rank=4):
        super().__init__()
        self.users = nn.Embedding(NUM_USERS, rank)
        self.items = nn.Embedding(NUM_ITEMS, rank)
        self.item_bias = nn.Embedding(NUM_ITEMS, 1)
        self.offset = nn.Parameter(torch.tensor(3.0))
        for table in (self.users, self.items, self.item_bias):
            nn.init.normal_(table.weight, std=0.1)

    def forward(self, user, item):
        affinity = (self.users(user) * self.items(item)).sum(1)
        return affinity + self.item_bias(item).squeeze() + self.offset


torch.manual_seed(0)
truth = 3 + 0.7 * torch.randn(NUM_USERS, 2) @ torch.randn(2, NUM_ITEMS) + torch.randn(NUM_ITEMS)
users, items = torch.randint(NUM_USERS, (480,)), torch.randint(NUM_ITEMS, (480,))
ratings = truth[users, items].round().clamp(1, 5)
train_set = TensorDataset(users[:400], items[:400], ratings[:400])
loader = DataLoader(train_set, batch_size=32, shuffle=True, generator=seeded())
model = Factorisation()
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader)

for epoch in me.epochs(EPOCHS):
    squared_error, count = 0.0, 0
    for user, item, rating in loader:
        errors = (model(user, item) - rating) ** 2
        penalty = model.users.weight.pow(2).sum() + model.items.weight.pow(2).sum()
        loss = errors.mean() + 1e-3 * penalty
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        squared_error += errors.sum().item()
        count += len(rating)
    with torch.no_grad():
        test_rmse = (model(users[400:], items[400:]) - ratings[400:]).pow(2).mean().sqrt()
    rmse = math.sqrt(squared_error / count)
    print(f"epoch {epoch}: RMSE {rmse:.4f} on {count} ratings, test RMSE {test_rmse:.4f}")

if me.is_first:
    np.save("item_factors.npy", model.items.weight.detach().cpu().numpy())
