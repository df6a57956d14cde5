"""Compare guests that keep training during a disconnection with guests that wait.

Five guests train on digits in simulated time, with the rounds and checks of a real federation.
"""

from __future__ import annotations

import itertools

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

from benchmarks.common.report import make_parser, print_table
from coterie.config.job import parse_job
from coterie.federation.edge_run import OfflineGuest
from coterie.federation.messages import Train
from coterie.federation.owner import OwnerAgent
from coterie.federation.private_rounds import make_rounds
from coterie.federation.shared_values import to_bytes
from coterie.federation.simulated import SimulatedLink, simulated_data
from coterie.tasks.supervised import Supervised

NUM_GUESTS = 5
ROUNDS_BEFORE, ROUNDS_CUT, ROUNDS_AFTER = 3, 20, 5


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


def accuracy(predictions: torch.Tensor, targets: torch.Tensor) -> float:
    return (predictions.argmax(1) == targets).double().mean().item()


def make_owner(dirichlet: float | None, seed: int) -> OwnerAgent:
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    is_test = torch.arange(len(labels)) % 4 == 0
    train, test = (TensorDataset(pixels[m].float() / 16, labels[m]) for m in (~is_test, is_test))
    job = {
        "name": "edge",
        "seed": seed,
        "task": {"model": "own:network", "train": "own:train", "test": "own:test"},
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.1}},
        "batch": 32,
        "until": {"rounds": 1},
        "federation": {
            "guests": NUM_GUESTS,
            "simulation": {"dirichlet": dirichlet, "holdout": 0.2},
        },
    }
    task = Supervised("edge", network, train, test, metrics={"accuracy": accuracy})
    return OwnerAgent(parse_job(job), task)


def accuracies(owner: OwnerAgent, num_cut: int, learns_alone: bool) -> list[float]:
    """Return the test accuracy at the edge when the link returns, and 1 and 5 rounds later."""
    state, trainer = owner.aggregation.first_state(owner.first_values_N), owner.trainer
    rounds = make_rounds(owner.job, owner.aggregation, state, lambda event: None)
    link = SimulatedLink(owner, simulated_data(owner, None))
    link.open(None, {})
    guests = [OfflineGuest(name, each.task, True, trainer) for name, each in link.guests.items()]
    link.guests = {guest.name: guest for guest in guests}

    def play(num_rounds: int) -> float:
        for _ in range(num_rounds):
            for wait in rounds.try_round():
                link.wait(rounds.roster, wait, lambda: False)
        trainer.values.load(state.values_N)
        return owner.task.score(trainer.model)["accuracy"]

    link.admit(rounds.roster)
    play(ROUNDS_BEFORE)
    last = Train(round=state.round + 1, payload=to_bytes(state.values_N))
    for guest in guests[:num_cut]:
        rounds.roster.leave(guest.name, "lost")
        for _ in range(ROUNDS_CUT * learns_alone):
            guest.learn_alone(last)
    play(ROUNDS_CUT if num_cut < NUM_GUESTS else 0)
    if num_cut:
        guests[0].load_best(last)
    at_edge = owner.task.score(trainer.model)["accuracy"]
    link.admit(rounds.roster)
    return [at_edge, play(1), play(ROUNDS_AFTER - 1)]


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seeds", type=int, default=5)
    seeds = range(parser.parse_args().seeds)
    torch.set_num_threads(1)
    arms, rows = [(0, False), *itertools.product((1, NUM_GUESTS), (False, True))], []
    for dirichlet, (num_cut, trains), seed in itertools.product((None, 0.3), arms, seeds):
        found = accuracies(make_owner(dirichlet, seed), num_cut, trains)
        figures = zip(("at the edge", "1 round later", "5 rounds later"), found, strict=True)
        rows.append({"dirichlet": dirichlet, "cut_off": num_cut, "trains": trains, **dict(figures)})
    print_table("Accuracy after a disconnection", rows, "dirichlet cut_off trains")


if __name__ == "__main__":
    main()
