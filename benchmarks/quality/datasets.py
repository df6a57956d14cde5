"""The data of the tasks. Each function returns its `train` or its `test` part."""

from __future__ import annotations

import csv
import functools
import gzip
import re

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from benchmarks.common import images, shakespeare
from benchmarks.common.data import data_file

NUM_FEW_DIGITS = 2560
NUM_USERS = 3000
NUM_ITEMS = 1500
NUM_COLUMNS = 14
NUM_BINS = 32
ADULT = "https://archive.ics.uci.edu/dataset/2/adult"
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
MARKS = ("", ",", ".", ":")  # which may follow a word
NUM_TAGS = 2 * len(MARKS)
WINDOW_TOKENS = 12
NUM_TRAIN_WINDOWS = 2000
NUM_TEST_WINDOWS = 500
MAX_VOCABULARY = 1500


@functools.cache
def digits(part: str) -> TensorDataset:
    """Return MNIST."""
    pixels, labels = getattr(images.full_mnist(), part).parts()
    return TensorDataset(pixels / 255, labels)


@functools.cache
def few_digits(part: str) -> TensorDataset:
    """Return MNIST with so few training images that a model overfits them."""
    images_and_labels = digits(part).tensors
    rows = slice(NUM_FEW_DIGITS if part == "train" else None)
    return TensorDataset(*(each[rows] for each in images_and_labels))


@functools.cache
def ratings(part: str) -> TensorDataset:
    """Return made-up ratings of rank 6, with a long tail of rare items."""
    num_train = 256_000
    num = num_train + 10_000
    generator = torch.Generator().manual_seed(0)
    tastes = torch.randn(NUM_USERS, 6, generator=generator)
    traits = torch.randn(NUM_ITEMS, 6, generator=generator)
    users = torch.randint(NUM_USERS, (num,), generator=generator)
    popularity = 1 / torch.arange(10.0, 10 + NUM_ITEMS)
    items = torch.multinomial(popularity, num, replacement=True, generator=generator)
    values = (tastes[users] * traits[items]).sum(1) / 6**0.5
    values += 0.5 * torch.randn(num, generator=generator)
    return _part_of(torch.stack([users, items], 1), values, part, num_train)


@functools.cache
def census(part: str) -> TensorDataset:
    """Return the Adult table, with a code for each category or quantile."""
    with gzip.open(data_file("adult/adult.data.gz", ADULT), "rt", encoding="utf-8") as lines:
        rows = [row for row in csv.reader(lines, skipinitialspace=True) if row]
    columns = []
    for cells in np.array(rows).T:
        if cells[0].isdigit():
            numbers = cells.astype(float)
            edges = np.quantile(np.unique(numbers), np.linspace(0, 1, NUM_BINS))
            columns.append(np.searchsorted(edges, numbers))
        else:
            columns.append(np.unique(cells, return_inverse=True)[1])
    codes = torch.from_numpy(np.stack(columns, 1))
    return _part_of(codes[:, :-1], codes[:, -1], part, num_train=25_600)


@functools.cache
def punctuation(part: str) -> TensorDataset:
    """Return windows of bare words, each tagged with its case and the mark that follows it."""
    tokens, tags = _tagged_tokens()
    inputs = torch.searchsorted(vocabulary(), tokens).view(-1, WINDOW_TOKENS)
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(0))
    return _part_of(inputs[order], tags.view(-1, WINDOW_TOKENS)[order], part, NUM_TRAIN_WINDOWS)


def vocabulary() -> Tensor:
    """Return the encoder's tokens that occur in `punctuation`, in ascending order."""
    tokens: Tensor = _tagged_tokens()[0].unique()
    return tokens


@functools.cache
def _tagged_tokens() -> tuple[Tensor, Tensor]:
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(ENCODER)
    text = data_file("tinyshakespeare/input.txt", shakespeare.SOURCE).read_text(encoding="utf-8")
    num_words = WINDOW_TOKENS * (NUM_TRAIN_WINDOWS + NUM_TEST_WINDOWS)
    words = re.findall(r"([A-Za-z']+)([,.:]?)", text)[:num_words]
    tokens = torch.tensor(tokenizer.convert_tokens_to_ids([word.lower() for word, _ in words]))
    frequent = tokens.bincount().topk(MAX_VOCABULARY).indices
    tokens = tokens.where(torch.isin(tokens, frequent), tokenizer.unk_token_id)
    tags = [2 * MARKS.index(mark) + word[0].isupper() for word, mark in words]
    return tokens, torch.tensor(tags)


def _part_of(inputs: Tensor, targets: Tensor, part: str, num_train: int) -> TensorDataset:
    rows = slice(num_train) if part == "train" else slice(num_train, None)
    return TensorDataset(inputs[rows], targets[rows])
