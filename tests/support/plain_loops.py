"""Seeded training loops in plain PyTorch."""

from itertools import islice

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def seeded(seed=0):
    return torch.Generator().manual_seed(seed)


X = torch.randn(32, 3, generator=seeded(), dtype=torch.float64)


def initialised(model):
    for parameter in model.double().parameters():
        nn.init.normal_(parameter, std=0.5, generator=seeded(1))
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def weights_of(*models):
    return torch.cat([p.detach().flatten() for model in models for p in model.parameters()])


def training(loop, make_loader=None, accumulate=1, **options):
    def train(me):
        model, optimizer = initialised(nn.Linear(3, 1))
        loader = make_loader() if make_loader else DataLoader(X, 8 // accumulate)
        if me:
            model, optimizer, loader = me.prepare(
                model, optimizer, loader, accumulate=accumulate, **options
            )

        def step():
            nn.utils.clip_grad_norm_(model.parameters(), 2.0)
            optimizer.step()
            optimizer.zero_grad()

        loop(lambda x: (model(x) - 1).square().flatten(), step, loader, accumulate)
        return weights_of(model)

    return train


def fetch_first(losses, step, loader, num, counts=False):
    for _ in range(2):
        iterator = iter(loader)
        while batches := list(islice(iterator, num)):
            num_targets = sum((x[:, 0] < 1).sum() * 3 for x in batches)
            for x in batches:
                masked = losses(x) * (x[:, 0] < 1)
                (masked.sum() / num_targets if counts else masked.mean() / num).backward()
            step()


def prepared(me):
    model = nn.Linear(3, 1).double()
    for parameter in model.parameters():
        nn.init.constant_(parameter, 0.1)
    loader = DataLoader(TensorDataset(X, X.sin().sum(1, keepdim=True)), batch_size=8)
    return me.prepare(model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.5), loader)
