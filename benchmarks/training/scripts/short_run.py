"""The task of the start benchmark. As a script, it trains for 30 steps with plain PyTorch."""

import os
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset


def net():
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 3), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 3), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(800, 10)),
    )


def held_out(num_images=64):
    return TensorDataset(torch.rand(num_images, 1, 28, 28), torch.randint(10, (num_images,)))


class Images(Dataset):
    """Random images that note the time at which each batch is read."""

    def __init__(self):
        self.samples = held_out(30 * 64)

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        return self.samples[index]

    def __getitems__(self, indices):
        with open(f"batches-{os.getpid()}", "a") as file:
            print(time.time(), file=file)
        return [self[index] for index in indices]


if __name__ == "__main__":
    model = net()
    optimizer = torch.optim.AdamW(model.parameters())
    for images, labels in DataLoader(Images(), batch_size=64, shuffle=True):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
