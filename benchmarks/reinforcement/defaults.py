"""Compare PPO in Coterie and Stable-Baselines3, with their defaults, after equally many steps.

Each run is a process with one thread, and its CPU time includes its imports. Coterie's is the whole
`coterie train` command with its evaluations and checkpoints, while Stable-Baselines3 only trains.
Afterwards, Coterie's delivered policy plays new episodes. Stable-Baselines3's last policy plays
them with greedy and with sampled discrete actions, and the better return counts.
"""

from __future__ import annotations

import itertools
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import gymnasium
import numpy as np
import torch

from benchmarks import ROOT
from benchmarks.common.report import Results, make_parser, print_table, progress, select

ROLLOUT_STEPS = 2048  # the default of both libraries
TEST_SEED = 10_000_000
ARMS = ("sb3", "coterie")


class Task(NamedTuple):
    environment: str
    num_rollouts: int
    test_episodes: int


TASKS = {
    "minigrid": Task("benchmarks.reinforcement.simulators:EmptyRoom-v0", 6, 30),
    "inverted-pendulum": Task("InvertedPendulum-v5", 12, 10),
    "connect-four": Task("benchmarks.reinforcement.simulators:ConnectFour-v0", 6, 300),
}


def run_module(*words: str) -> dict[str, Any]:
    """Run a module, and return its last line of JSON with its CPU and wall time."""
    began_s, before_s = time.monotonic(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    command, variables = [sys.executable, "-m", *words], {**os.environ, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, env=variables, cwd=ROOT)
    if done.returncode:
        raise SystemExit(done.returncode)
    cpu_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s
    costs = {"process_cpu_s": cpu_s, "process_s": time.monotonic() - began_s}
    return {**json.loads(done.stdout.splitlines()[-1]), **costs}


def mean_return(name: str, act: Callable[[np.ndarray], np.ndarray], num: int, seed: int) -> float:
    """Return the mean return of the first episode in each of `num` environments."""
    environments: Any = gymnasium.make_vec(name, num)
    observations, _ = environments.reset(seed=seed)
    returns, playing = np.zeros(num), np.ones(num, dtype=bool)
    while playing.any():
        actions = act(observations)
        if hasattr(environments, "envs"):  # skip environments whose episode has ended
            for i in np.flatnonzero(playing):
                observations[i], reward, *ends, _ = environments.envs[i].step(actions[i])
                returns[i], playing[i] = returns[i] + reward, not any(ends)
        else:
            observations, rewards, terminated, truncated, _ = environments.step(actions)
            returns += playing * rewards
            playing &= ~(terminated | truncated)
    return float(returns.mean())


def learn_with_sb3(task: Task, seed: int) -> None:
    from stable_baselines3 import PPO

    model = PPO("MlpPolicy", gymnasium.make(task.environment), seed=seed, device="cpu")
    model.learn(task.num_rollouts * ROLLOUT_STEPS)
    cpu_s = time.process_time()

    def test(is_greedy: bool) -> float:
        def act(seen: Any) -> Any:
            return model.predict(seen, deterministic=is_greedy)[0]

        return mean_return(task.environment, act, task.test_episodes, TEST_SEED)

    modes = [True, False] if isinstance(model.action_space, gymnasium.spaces.Discrete) else [True]
    print(json.dumps({"cpu_s": cpu_s, "return": max(map(test, modes))}))


def run(arm: str, name: str, seed: int) -> dict[str, Any]:
    import coterie

    if arm == "sb3":
        return run_module("benchmarks.reinforcement.defaults", "--sb3", name, str(seed))
    task = TASKS[name]
    job = {"name": name, "seed": seed, "until": {"steps": task.num_rollouts}}
    job["task"] = {"kind": "reinforcement", "environment": task.environment}
    with tempfile.TemporaryDirectory() as runs:
        (path := Path(runs, "job.yaml")).write_text(json.dumps(job), "utf-8")
        done = run_module("coterie.cli", "train", str(path), "--runs", runs, "--json")
        model: Any = coterie.load(name, runs=runs, device="cpu")
    torch.manual_seed(seed)
    found = mean_return(
        task.environment, lambda seen: model.action(seen).numpy(), task.test_episodes, TEST_SEED
    )
    return {"cpu_s": done["process_cpu_s"], "return": found}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=[*TASKS])
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=ARMS)
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()
    results = Results(args, [])
    torch.set_num_threads(1)
    for seed, name, arm in itertools.product(range(args.seeds), args.tasks, args.arms):
        case = {"task": name, "arm": arm, "seed": seed}
        if not args.show and not select(results.measured, **case):
            progress(f"{name}, {arm}, seed {seed}")
            results.add([{**case, **run(arm, name, seed)}])
    rows = [dict(row) for row in results.measured]
    for row in rows:
        for peer in select(results.measured, task=row["task"], arm="sb3", seed=row["seed"]):
            row["cpu_ratio"] = row["cpu_s"] / peer["cpu_s"]
    print_table("PPO with default settings", rows, "task arm", ("return", "cpu_s", "cpu_ratio"))


if __name__ == "__main__":
    learn_with_sb3(TASKS[sys.argv[2]], int(sys.argv[3])) if sys.argv[1:2] == ["--sb3"] else main()
