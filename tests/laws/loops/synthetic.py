"""The data of the loops. Some labels are wrong, so that no loss comes close to zero."""

import torch
from torch.utils.data import TensorDataset

NUM_CLASSES = 4
VOCAB_SIZE = 20


def seeded(seed=0):
    return torch.Generator().manual_seed(seed)


def vectors(num, seed):
    """Return 64 features and a class for each sample."""
    generator = seeded(seed)
    centres = torch.randn(NUM_CLASSES, 64, generator=seeded(99))
    labels = torch.randint(NUM_CLASSES, (num,), generator=generator)
    features = 0.6 * centres[labels] + 0.8 * torch.randn(num, 64, generator=generator)
    is_wrong = torch.rand(num, generator=generator) < 0.15
    return TensorDataset(features, torch.where(is_wrong, (labels + 1) % NUM_CLASSES, labels))


def images(num, seed):
    """Return a grey image of 8 by 8 pixels and a class for each sample."""
    features, labels = vectors(num, seed).tensors
    return TensorDataset(features.view(num, 1, 8, 8), labels)


def prices(num, seed):
    """Return 8 features and a real target for each sample."""
    features = torch.randn(num, 9, generator=seeded(seed))
    targets = features[:, :1] - features[:, 1:2].abs() + 0.5 * features[:, 8:]
    return TensorDataset(features[:, :8], targets)


def text(length, seed):
    """Return a stream of tokens, each of which limits the next one to three."""
    return torch.randint(1, 4, (length,), generator=seeded(seed)).cumsum(0) % VOCAB_SIZE


def sentences(num, seed):
    """Return pairs of 3 to 10 tokens and one of two classes. The token 0 is left for padding."""
    generator = seeded(seed)
    pairs = []
    for _ in range(num):
        length = int(torch.randint(3, 11, (), generator=generator))
        label = int(torch.randint(2, (), generator=generator))
        tokens = torch.randint(1, VOCAB_SIZE - 6, (length,), generator=generator) + 6 * label
        is_wrong = bool(torch.rand((), generator=generator) < 0.15)
        pairs.append((tokens, 1 - label if is_wrong else label))
    return pairs
