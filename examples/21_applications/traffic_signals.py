"""Traffic signals: IPPO trains a policy for signals that each see only their own crossing.

python examples/21_applications/traffic_signals.py [--small]

The town is a simulated grid of 3 x 3 crossings, and an episode is ten minutes in steps of five
seconds. Up to 900 cars per hour enter each road and drive straight on. Three cars pass a green
light in a step. A lane holds twenty cars and takes 15 s. All signals share one policy, which is
compared with two common rules on the same traffic.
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
    """Return a rule that switches all signals every `green_steps` steps."""
    clock = itertools.count()
    return lambda obs: np.full(obs.shape[:2], next(clock) // green_steps % 2)


def actuated(factor):
    """Return a rule that switches when red has `factor` times as many cars as green."""

    def rule(obs):
        cars, phase = obs[..., 0:4] + obs[..., 4:8], obs[..., 20]  # waiting and arriving
        along, across = cars[..., :2].sum(2), cars[..., 2:].sum(2)
        green, red = np.where(phase, (across, along), (along, across))
        return np.where(red > factor * green, 1 - phase, phase)

    return rule


def waiting_minutes(town, rule, seed):
    """Return the total waiting time at a crossing, averaged over crossings and 100 episodes."""

    def choose(tables, _episodes):
        return rule(tables[..., FIRST_SEEN:])

    return -play_matches(choose, Game(town), 100, seed)[0].mean()


def tuned(town, make_rule):
    """Return the rule with its best setting, chosen on other traffic than it is compared on."""
    return make_rule(min(range(1, 11), key=lambda n: waiting_minutes(town, make_rule(n), seed=1)))


def main(is_small=False, **options):
    size = 2 if is_small else 3
    town = functools.partial(Crossings, rows=size, columns=size)
    task = coterie.IPPO(town, name="signals", num_environments=32, gamma=0.9, gae_lambda=0.8)
    result = coterie.train(task, batch=512, until={"steps": 20 if is_small else 100}, **options)
    model = task.build()
    model.load_state_dict(result.weights())
    rules = {
        "fixed time": tuned(town, fixed_time),
        "actuated": tuned(town, actuated),
        "learned": lambda obs: model(torch.from_numpy(obs)).numpy(),
    }
    minutes = {name: waiting_minutes(town, rule, seed=2) for name, rule in rules.items()}
    print("signals      minutes that cars wait at a crossing")
    for name, value in minutes.items():
        print(f"{name:12} {value:.1f}")
    return minutes


if __name__ == "__main__":
    main("--small" in sys.argv)
