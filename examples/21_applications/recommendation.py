"""Recommendation: two agents train a large embedding table and rarely exchange it.

python examples/21_applications/recommendation.py [--small]

The data is simulated: 100,000 users rate 30 of 5,000 items on average, mostly popular ones. A
rating is 3.5 stars, plus user and item biases, plus the product of four latent factors, plus noise.
The noise is 0.5 stars, so no model can have a lower error.
"""

import functools
import sys

import torch
from torch import nn
from torch.utils.data import TensorDataset

import coterie

MEAN_STARS, NOISE_STARS, WIDTH, USERS_PER_ITEM = 3.5, 0.5, 16, 20


def ratings(num_users: int, per_user: int, seed: int) -> TensorDataset:
    """Simulate pairs of user and item indices with their ratings."""
    num_items, num = num_users // USERS_PER_ITEM, num_users * per_user
    hidden = torch.randn(num_users + num_items, 5, generator=torch.Generator().manual_seed(0))
    generator = torch.Generator().manual_seed(seed)
    users = torch.randint(num_users, (num,), generator=generator)
    items = num_users + (num_items * torch.rand(num, generator=generator) ** 2).long()
    pairs = torch.stack([users, items], 1)
    taste = 0.3 * hidden[pairs, 0].sum(1) + 0.4 * hidden[pairs, 1:].prod(1).sum(1)
    noise = NOISE_STARS * torch.randn(num, generator=generator)
    return TensorDataset(pairs, MEAN_STARS + taste + noise)


class Factorisation(nn.Module):
    """Matrix factorisation. Each row holds the bias and factors of a user or an item."""

    def __init__(self, num_users: int) -> None:
        super().__init__()
        self.table = nn.Embedding(num_users + num_users // USERS_PER_ITEM, WIDTH)
        nn.init.normal_(self.table.weight, std=0.01)

    def forward(self, pairs: torch.Tensor) -> torch.Tensor:
        user, item = self.table(pairs).unbind(1)
        return MEAN_STARS + user[:, 0] + item[:, 0] + (user * item)[:, 1:].sum(1)


def error_of_biases(train: TensorDataset, test: TensorDataset) -> float:
    """Return the RMSE of the usual baseline, which fits a bias for each user and item."""
    (pairs, stars), (test_pairs, test_stars) = train.tensors, test.tensors
    biases = torch.zeros(int(pairs.max()) + 1)
    for side in (1, 0) * 3:
        rows, rest = pairs[:, side], stars - MEAN_STARS - biases[pairs[:, 1 - side]]
        biases[rows] = (rows.bincount(rest) / (rows.bincount() + 10))[rows]
    return (MEAN_STARS + biases[test_pairs].sum(1) - test_stars).square().mean().sqrt().item()


def main(is_small: bool) -> dict[str, float]:
    """Return the test RMSE of each method."""
    num_users = 2000 if is_small else 100_000
    train = functools.partial(ratings, num_users=num_users, per_user=30, seed=1)
    test = functools.partial(ratings, num_users=num_users, per_user=1, seed=2)
    model = functools.partial(Factorisation, num_users=num_users)
    task = coterie.Supervised("ratings", model, train, test, nn.functional.mse_loss)
    errors = {"means of users and items": error_of_biases(train(), test())}
    # One byte per parameter every 10 steps is 1/40 of the traffic of all-reduce.
    strategy = "chain(Every(10), ErrorFeedback(Int8()), Reduce(), Outer(1.0))"
    for name, options in {
        "table, one agent": {},
        "table, two agents": {"agents": {"local": 2, "use_all": True}, "strategy": strategy},
    }.items():
        result = coterie.train(
            task,
            functools.partial(torch.optim.Adam, lr=0.03, weight_decay=0.1 / num_users),
            batch=num_users // 2,
            until={"epochs": 4},
            scheduler=functools.partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=4),
            **options,
        )
        errors[name] = result.summary["metrics"]["test_loss"] ** 0.5
    return errors


if __name__ == "__main__":
    for method, value in main("--small" in sys.argv).items():
        print(f"{method:<26} error {value:.3f} stars")
