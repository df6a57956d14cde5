"""A model for batch jobs, which records the rows that it computes and fails on request."""

import json
from pathlib import Path

import safetensors.torch
import torch

# The first input tells a job's rows from those with which a model is probed.
GOOD, BAD, FATAL = 77, 78, 79
MODULE = """
import os, time, torch

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 1, bias=False)

    def forward(self, x):
        if (x[:, 0] == 78).any():
            raise ValueError("this row is bad")
        if (x[:, 0] == 79).any():
            os._exit(1)
        rows = x[x[:, 0] == 77, 1].int().tolist()
        time.sleep(len(rows) * float(os.environ.get("COTERIE_TEST_ROW_S", 0)))
        with open("computed", "a") as file:
            print(*rows, file=file)
        return super().forward(x)
"""
PREDICT = "predict net.safetensors rows.csv --model batch_net:Net --use shape=[2] --id id"


def write_project(folder, num_rows, marks=None):
    Path(folder, "batch_net.py").write_text(MODULE)
    write_weights(folder, 2.0)
    write_rows(folder, num_rows, marks)


def write_weights(folder, factor):
    weights = {"weight": torch.tensor([[0.0, factor]])}
    safetensors.torch.save_file(weights, Path(folder, "net.safetensors"))


def write_rows(folder, num_rows, marks=None):
    lines = (f"行{n},{(marks or {}).get(n, GOOD)},{n}" for n in range(num_rows))
    Path(folder, "rows.csv").write_text("\n".join(["id,mark,number", *lines]), "utf-8")


def read_rows(path):
    return [*map(json.loads, Path(path).read_bytes().splitlines())]


def expected(num_rows):
    return [{"id": f"行{n}", "output": [2 * n]} for n in range(num_rows)]


def computed(folder):
    path = Path(folder, "computed")
    return [*map(int, path.read_text().split())] if path.exists() else []
