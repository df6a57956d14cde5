"""Datasets of every kind that agents share, and jobs that train on them."""

from __future__ import annotations

import random
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import IterableDataset, TensorDataset, random_split

import coterie
from coterie.config.job import parse_job
from coterie.tasks.datasets.columns import ColumnDataset

LINEAR = {"call": "torch.nn:Linear", "with": {"in_features": 3, "out_features": 3}}


class Computed:
    classes = ("a", "b", "c")

    def __init__(self, get, num=200):
        self.get, self.num = get, num

    def __len__(self):
        return self.num

    def __getitem__(self, index):
        return self.get(index)


class Augmented(TensorDataset):
    def transform(self, x):
        return x + torch.rand(3) * np.random.rand() + random.random()

    def __getitem__(self, index):
        return self.transform(self.tensors[0][index]), self.tensors[1][index]


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


def dataset(kind):
    x = torch.from_numpy(np.load("x.npy"))
    pairs = TensorDataset(x, y := torch.arange(len(x)) % 3)
    return {
        "tensors": lambda: pairs,
        "arrays": lambda: list(zip(x.numpy(), y.numpy(), strict=True)),
        "split": lambda: random_split(pairs, [0.5, 0.5])[0],
        "augmented": lambda: Augmented(x, y),
        "rarely": lambda: Computed(lambda i: (Augmented(x, y) if i > 150 else pairs)[i]),
        "transformed": lambda: coterie.Transformed(pairs, lambda x: x + torch.rand(3)),
        "stream": lambda: Stream(list(pairs)),
        "columns": lambda: ColumnDataset.of([{"x": x.numpy(), "y": y.numpy()}]),
        "table": lambda: coterie.Table(x, {"a": y, "b": y.where(y > 0, -100)}),
    }[kind]()


def task_of(kind):
    data = {"call": f"{__name__}:dataset", "with": {"kind": kind}}
    return {"model": LINEAR, "train": data, "test": data}


def job_of(root: Path, task):
    np.save(root / "x.npy", np.random.default_rng(0).random((200, 3), np.float32))
    keys = {"optimizer": "torch.optim:Adam", "batch": 8, "until": {"epochs": 1}}
    return parse_job({"name": "job", "task": task, "root": str(root), **keys})
