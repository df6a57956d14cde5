"""The signals of a town learn when to give green, each from what it sees at its own crossing.

    python examples/21_applications/traffic_signals.py [--small]

The town is simulated: a grid of 3 x 3 crossings, ten minutes in steps of five seconds. Cars enter
at random, up to 900 an hour on each road, and drive straight on. Three pass a green light in a
step, none while it changes; a lane holds twenty and takes 15 s. All signals share one policy, which
is compared, on the same traffic, with two common rules at their best setting.
"""

import functools
import itertools
import sys

import numpy as np
import torch

import coterie
from coterie.tasks.environments.games import FIRST_SEEN
from coterie.tasks.environments.make import Game
from coterie.tasks.environments.native import Crossings
from coterie.tasks.multi_agent.matches import play_matches


def fixed_time(green_steps):
    """All signals change after so many steps."""
    clock = itertools.count()
    return lambda seen: np.full(seen.shape[:2], next(clock) // green_steps % 2)


def actuated(factor):
    """A signal changes when the red road has so many times the cars of the green one."""

    def rule(seen):
        cars, phase = seen[..., 0:4] + seen[..., 4:8], seen[..., 20]  # waiting and arriving
        along, across = cars[..., :2].sum(2), cars[..., 2:].sum(2)
        green, red = np.where(phase, (across, along), (along, across))
        return np.where(red > factor * green, 1 - phase, phase)

    return rule


def waiting_minutes(town, rule, seed):
    """Of all cars at a crossing, as a mean over crossings and 100 episodes."""

    def choose(tables, _episodes):
        return rule(tables[..., FIRST_SEEN:])

    return -play_matches(choose, Game(town), 100, seed)[0].mean()


def tuned(town, make_rule):
    """The rule with its best setting, found on other traffic than that of the comparison."""
    return make_rule(min(range(1, 11), key=lambda n: waiting_minutes(town, make_rule(n), seed=1)))


def main(is_small=False, **options):
    size = 2 if is_small else 3
    town = functools.partial(Crossings, rows=size, columns=size)
    task = coterie.IPPO(town, name="signals", num_environments=32, discount=0.9, trace=0.8)
    result = coterie.train(task, batch=512, until={"steps": 20 if is_small else 100}, **options)
    model = task.build()
    model.load_state_dict(result.weights())
    rules = {
        "fixed time": tuned(town, fixed_time),
        "actuated": tuned(town, actuated),
        "learned": lambda seen: model(torch.from_numpy(seen)).numpy(),
    }
    minutes = {name: waiting_minutes(town, rule, seed=2) for name, rule in rules.items()}
    print("signals      minutes that cars wait at a crossing")
    for name, value in minutes.items():
        print(f"{name:12} {value:.1f}")
    return minutes


if __name__ == "__main__":
    main("--small" in sys.argv)
