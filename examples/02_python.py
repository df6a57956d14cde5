"""Train from Python with three local agents of unequal speed.

python examples/02_python.py
"""

from __future__ import annotations

import functools

import torch

import coterie
from coterie.tasks import digits


def main() -> None:
    # Each agent builds the task in its own process, so the task's parts must be importable
    # functions. With agents=1, training stays in this process and accepts any objects.
    task = coterie.Supervised(
        "python-digits",
        functools.partial(digits.model, width=8),
        train=digits.train_set,
        test=digits.test_set,
        metrics={"accuracy": digits.accuracy},
    )
    result = coterie.train(
        task,
        optimizer=functools.partial(torch.optim.AdamW, lr=0.005),
        batch=128,
        until={"accuracy": 0.95, "minutes": 1},
        agents={"speeds": [4, 2, 1]},
    )
    print("accuracy:", result.summary["metrics"]["accuracy"])
    print("to see the plan and its reasons, run: coterie explain", result.folder)


if __name__ == "__main__":
    main()
