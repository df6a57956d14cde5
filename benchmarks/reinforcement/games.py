"""Compare the speed of the built-in environments with their references, and train on games."""

from __future__ import annotations

import functools
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import gymnasium
import numpy as np
import torch
from mpe2.simple_speaker_listener.simple_speaker_listener import parallel_env as speaker_listener
from mpe2.simple_spread.simple_spread import parallel_env as simple_spread
from pettingzoo.classic.tictactoe.tictactoe import raw_env as tictactoe

import coterie
from benchmarks.common.report import Row, make_parser, print_table
from coterie.tasks.environments.make import Game
from coterie.tasks.reinforcement import Adam
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes

SOURCES = {  # the built-in environment and its reference
    "Taxi": ("Taxi-v4", functools.partial(gymnasium.make, "Taxi-v4", disable_env_checker=True)),
    "Spread": (Game("Spread-v0"), Game(simple_spread)),
    "JobShop": ("JobShop-v0",),
    "Crossings": (Game("Crossings-v0"),),
}
COMMON: dict[str, Any] = {"num_environments": 64, "steps_per_epoch": 2**20}
RUNS = {  # the task, and its number of updates of 2,048 steps
    "spread-ippo": (coterie.IPPO("Spread-v0", discount=0.9, **COMMON), 60),
    "spread-mappo": (coterie.MAPPO("Spread-v0", discount=0.9, **COMMON), 60),
    "speaker-listener": (coterie.MAPPO(speaker_listener, discount=0.9, **COMMON), 15),
    "tictactoe": (coterie.SelfPlay(tictactoe, **COMMON), 30),
    "job-shop": (coterie.PPO("JobShop-v0", passes=4, minibatches=8, normalise=True, **COMMON), 40),
}


def steps_per_cpu_s(source: Any, num: int) -> float:
    """Measure the environment steps per CPU second with random actions."""
    episodes = OngoingEpisodes(source, num)
    episodes.begin()
    actions = np.random.default_rng(0).integers(2, size=(100, *episodes.observations_V.shape[:-1]))
    began_s = time.process_time()
    for each in actions:
        episodes.step(each)
    return num * len(actions) / (time.process_time() - began_s)


def speeds() -> Iterator[Row]:
    for name, sources in [*SOURCES.items()] * 5:
        rates = map(steps_per_cpu_s, sources, (64, 4))
        yield {"environment": name, **dict(zip(("built-in", "reference"), rates, strict=False))}


def learn(name: str, seed: int) -> Row:
    (task, num_updates), began_s = RUNS[name], time.process_time()
    torch.manual_seed(seed)
    model, optimizer = task.build(), functools.partial(Adam, lr=2e-3, eps=1e-5)
    before = task.play(model, 200, seed).scores()["return"]
    with tempfile.TemporaryDirectory() as runs:
        options: Any = {"seed": seed, "runs": runs, "show": lambda event: None}
        result = coterie.train(task, optimizer, 2048, {"steps": num_updates}, **options)
        model.load_state_dict(result.weights())
    after = task.play(model, 200, seed).scores()
    return {"run": name, "untrained": before, **after, "CPU s": time.process_time() - began_s}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("parts", nargs="*", default=["speed", *RUNS])
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()
    if "speed" in args.parts:
        print_table("Steps per CPU second", speeds(), "environment")
    names = [name for name in args.parts if name != "speed"]
    print_table("Returns", (learn(n, seed) for seed in range(args.seeds) for n in names), "run")


if __name__ == "__main__":
    main()
