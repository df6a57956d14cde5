"""Families of related tasks on real tables, text and signals, and synthetic controls.

The families "census" and "plays" and their variants are for tuning, with seeds from 10 up. The
families "diamonds" and "vowels" were held out: before the method was final, they only trained alone
and pooled.
"""

from __future__ import annotations

import gzip
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.common.data import data_file
from benchmarks.common.rdatasets import read_columns

NUM_TASKS = 6
NUM_VALIDATION = 200
NUM_TEST = 2000
CONTEXT = 4  # characters
NUM_FRAMES = 7  # of the shortest utterance
ADULT = "https://archive.ics.uci.edu/dataset/2/adult"
PLAYS = "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt"
VOWELS = "https://www.timeseriesclassification.com/aeon-toolkit/JapaneseVowels.zip"

Samples = tuple[Tensor, Tensor]


@dataclass(frozen=True)
class Family:
    """A model, and the training, validation and test samples of each task."""

    model: Callable[[], nn.Module]
    tasks: Sequence[Sequence[Samples]]


def mlp(num_inputs: int, num_classes: int) -> nn.Module:
    hidden = nn.Linear(num_inputs, 64), nn.ReLU(), nn.Linear(64, 32), nn.ReLU()
    return nn.Sequential(*hidden, nn.Linear(32, num_classes))


def codes(values: Sequence[str]) -> Tensor:
    return torch.as_tensor(np.unique(values, return_inverse=True)[1])


def table(numbers: Sequence[Sequence[str]], categories: Sequence[Sequence[str]]) -> Tensor:
    values = torch.as_tensor(np.array(numbers, dtype=np.float32)).T
    standardized = (values - values.mean(0)) / values.std(0)
    return torch.cat([standardized, *(F.one_hot(codes(each)) for each in categories)], dim=1)


def by_group(samples: Samples, groups: Tensor, num_train: int) -> list[list[Samples]]:
    """Draw one task from each of the largest groups."""
    sizes = [num_train, NUM_VALIDATION, NUM_TEST]
    tasks = []
    for group in groups.bincount().argsort(descending=True, stable=True)[:NUM_TASKS]:
        rows = (groups == group).nonzero()[:, 0]
        parts = rows[torch.randperm(len(rows))[: sum(sizes)]].split(sizes)
        tasks.append([(samples[0][part], samples[1][part]) for part in parts])
    return tasks


def census(num_train: int = 150) -> Family:
    """Predict a high income in UCI Adult, with one task for each occupation."""
    lines = gzip.decompress(data_file("adult/adult.data.gz", ADULT).read_bytes()).decode()
    columns = list(zip(*(line.split(",") for line in lines.splitlines() if line), strict=True))
    inputs = table([columns[n] for n in (0, 4, 10, 11, 12)], [columns[n] for n in (1, 5, 7, 8, 9)])
    tasks = by_group((inputs, codes(columns[14])), codes(columns[6]), num_train)
    return Family(partial(mlp, inputs.shape[1], 2), tasks)


def diamonds() -> Family:
    """Predict the cut of ggplot2's diamonds, with one task for each colour."""
    names = ["cut", "color", "clarity", "carat", "depth", "table", "price", "x", "y", "z"]
    cut, colour, clarity, *numbers = zip(*read_columns("ggplot2/diamonds", *names), strict=True)
    inputs = table(numbers, [clarity])
    tasks = by_group((inputs, codes(cut)), codes(colour), 300)
    return Family(partial(mlp, inputs.shape[1], 5), tasks)


def plays() -> Family:
    """Predict the next character of Tiny Shakespeare, with one task for each sixth of the text."""
    text = codes(list(data_file("tinyshakespeare/input.txt", PLAYS).read_text().lower()))
    windows = text.unfold(0, CONTEXT + 1, CONTEXT + 1)
    sections = torch.arange(len(windows)) * NUM_TASKS // len(windows)
    num = int(text.max()) + 1

    def model() -> nn.Module:
        hidden = nn.Flatten(), nn.Linear(16 * CONTEXT, 64), nn.ReLU()
        return nn.Sequential(nn.Embedding(num, 16), *hidden, nn.Linear(64, num))

    return Family(model, by_group((windows[:, :-1], windows[:, -1]), sections, 600))


def vowels() -> Family:
    """Identify the nine speakers of UCI Japanese Vowels, from five utterances of each per task.

    The tasks are a random partition, and have the same validation and test utterances.
    """

    def read(part: str) -> Samples:
        text = data_file(f"japanese-vowels/JapaneseVowels_{part}.ts", VOWELS).read_text()
        rows = [line.split(":") for line in text.split("@data")[1].split()]
        frames = [[channel.split(",")[:NUM_FRAMES] for channel in row[:-1]] for row in rows]
        order = torch.randperm(len(rows))
        inputs = torch.as_tensor(np.array(frames, dtype=np.float32))
        return inputs[order], codes([row[-1] for row in rows])[order]

    def model() -> nn.Module:
        layers = nn.Conv1d(12, 32, 3), nn.ReLU(), nn.Conv1d(32, 32, 3), nn.ReLU()
        return nn.Sequential(*layers, nn.AdaptiveAvgPool1d(1), nn.Flatten(), nn.Linear(32, 9))

    inputs, targets = read("TRAIN")
    scored = list(zip(*(each.tensor_split([90]) for each in read("TEST")), strict=True))
    parts = targets.argsort(stable=True).view(-1, NUM_TASKS).T
    return Family(model, [[(inputs[part], targets[part]), *scored] for part in parts])


def relabelled(make: Callable[[], Family]) -> Family:
    """Shift the class indices of each task, so that the tasks contradict each other."""
    family = make()
    num = 1 + max(int(targets.max()) for task in family.tasks for _, targets in task)
    tasks = [[(x, (y + n) % num) for x, y in task] for n, task in enumerate(family.tasks)]
    return replace(family, tasks=tasks)


def scrambled(make: Callable[[], Family]) -> Family:
    """Make the tasks unrelated, with their own order of classes, features and tokens."""
    family = relabelled(make)
    tasks = []
    for task in family.tasks:
        order = torch.randperm(task[0][0].shape[1])
        parts = [(x[:, order], y) for x, y in task]
        if not parts[0][0].is_floating_point():
            cipher = torch.randperm(1 + max(int(x.max()) for x, _ in parts))
            parts = [(cipher[x], y) for x, y in parts]
        tasks.append(parts)
    return replace(family, tasks=tasks)


RELATED = {"census": census, "plays": plays, "diamonds": diamonds, "vowels": vowels}
FAMILIES: dict[str, Callable[[], Family]] = {
    **RELATED,
    "census-small": partial(census, 60),
    **{f"{name}-scrambled": partial(scrambled, make) for name, make in RELATED.items()},
    **{f"{name}-relabelled": partial(relabelled, make) for name, make in RELATED.items()},
}
