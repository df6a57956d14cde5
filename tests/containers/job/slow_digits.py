"""Digits from a slow disk: runs last long enough for faults, and leave the cores alone."""

import time

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset


class FromDisk(TensorDataset):
    def __getitems__(self, indices):
        time.sleep(0.003 * len(indices))
        return [self[index] for index in indices]


def network():
    return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


def third(number=0, kind=FromDisk):
    pixels, labels = (torch.tensor(each[number::3]) for each in load_digits(return_X_y=True))
    return kind(pixels.float() / 16, labels)


def held_out():
    return third(2, TensorDataset)


def accuracy(predictions, targets):
    return (predictions.argmax(1) == targets).double().mean().item()
