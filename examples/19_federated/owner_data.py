"""The owner's data. Run this file to write a table of patients for each clinic.

Data: Breast Cancer Wisconsin (Diagnostic) by Wolberg, Street and Mangasarian, from scikit-learn.
"""

import csv

import torch
from sklearn.datasets import load_breast_cancer
from torch.utils.data import TensorDataset

COLUMNS = ["worst radius", "worst texture", "worst smoothness", "worst concave points"]
DATA = load_breast_cancer()
ROWS = DATA.data[:, [list(DATA.feature_names).index(name) for name in COLUMNS]]


def patients(*quarters: int) -> TensorDataset:
    """Return the patients whose index modulo 4 is in `quarters`."""
    chosen = [number for number in range(len(ROWS)) if number % 4 in quarters]
    return TensorDataset(torch.tensor(ROWS[chosen]).float(), torch.tensor(DATA.target[chosen]))


def train_set() -> TensorDataset:
    """Return the patients of all clinics."""
    return patients(0, 1, 2)


def test_set() -> TensorDataset:
    """Return the owner's patients."""
    return patients(3)


if __name__ == "__main__":
    for quarter, clinic in enumerate(["north", "south", "harbour"]):
        labels = DATA.target_names[DATA.target[quarter::4]]
        rows = [[*row, label] for row, label in zip(ROWS[quarter::4], labels, strict=True)]
        with open(f"{clinic}.csv", "w", newline="") as file:
            csv.writer(file).writerows([[*COLUMNS, "diagnosis"], *rows])
        print(f"wrote {clinic}.csv")
