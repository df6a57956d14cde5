"""Measure the time to a target return on several hosts, if each simulator step takes 10 ms.

All jobs have default options. Without `--real`, nothing sleeps. One host then runs the usual loop,
and its time follows from its counts of steps and rollouts. Several hosts run the real coordinator
and agents in virtual time, on links of 1 Gbit/s. Both are charged the costs below.

With `--real`, whole `coterie train` commands sleep in each step, and each host is a local agent.
The commands overlap and end after ten minutes. They overload two cores, which slows groups most.

Stable-Baselines3 trains with its defaults until a default `EvalCallback` reports the target.
Afterwards, every delivered policy plays new episodes. Their mean is its `true_return`, which has
the standard error `true_error`. `return` is what the run has printed, and `check_return` is the
mean of the episodes that have ended it.
"""

from __future__ import annotations

import itertools
import json
import math
import shutil
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import replace
from pathlib import Path
from statistics import fmean, median, stdev
from typing import Any, NamedTuple

import torch

import coterie
from benchmarks import ROOT
from benchmarks.common.report import Results, make_parser, print_table, progress, select
from benchmarks.reinforcement import slow
from benchmarks.reinforcement.defaults import TEST_SEED, mean_return, run_module
from coterie.config.job import Job, parse_job
from coterie.engines.simulation.simulation import Simulation
from coterie.launch.evaluate import TrainedAgent
from coterie.launch.start.choose_trainer import launch
from coterie.runs.checkpoints.best_weights import BEST_FILE, keep_if_better
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_log import StoredEvents
from coterie.tasks.reinforcement.base import seed_of
from coterie.training.job_setup import setup_from_job
from coterie.world import Device, Link, World

SLEEP_S = 0.01
STEP_S = 0.0105  # with the policy and the environment's own work
START_S = 4.0  # and the end of a command on one host
GROUP_START_S = 10.0
EPOCH_STEPS = 10_000
MAX_STEPS = 200_000
MAX_SB3_STEPS = 60_000  # A run that misses the target counts with the steps that it has taken.
REAL_LIMIT_S = 560.0  # for all commands of a seed
MAX_REAL_GROUPS = 2  # at a time, so that two cores can step all simulators
METRICS = ("return", "spread", "episodes", "check_return", "check_episodes")
SB3 = 0  # stands for Stable-Baselines3 among the numbers of hosts


class Task(NamedTuple):
    environment: str
    algorithm: str
    target: float
    update_s: float  # for the updates on one rollout
    hosts: tuple[int, ...]
    test_episodes: int


TASKS = {
    "cartpole": Task("CartPole-v1", "ppo", 475, 0.4, (1, 4, 8, SB3), 100),
    "acrobot": Task("Acrobot-v1", "ppo", -100, 0.4, (1, 4, 8, SB3), 100),
    "held-out": Task("InvertedDoublePendulum-v5", "ppo", 500, 0.5, (1, 4, 8, SB3), 100),
    "dqn": Task("Taxi-v4", "dqn", 0, 0.06, (1, 4), 1_000),
    "game": Task(slow.GAME, "ippo", -20, 0.15, (1, 4), 200),
}


def job_of(task: Task, num_hosts: int, seed: int, **options: Any) -> dict[str, Any]:
    environment = {"call": f"{slow.__name__}:make", "with": {"name": task.environment, **options}}
    return {
        "name": "run",
        "root": str(ROOT),
        "seed": seed,
        "task": {"kind": "reinforcement", "environment": environment, "algorithm": task.algorithm},
        "until": {"return": task.target, "epochs": MAX_STEPS / EPOCH_STEPS},
        "agents": num_hosts,
    }


def figures(task: Task, events: Any, seconds: float, num_steps: int) -> dict[str, Any]:
    num_trained = select(events, kind="progress")[-1]["epochs"] * EPOCH_STEPS
    scores = select(events, kind="scores")
    metrics = scores[-1]["metrics"] if scores else {}
    return {
        "seconds": seconds,
        "steps": num_steps,
        "untrained": 1 - num_trained / num_steps,
        **{name: metrics.get(name) for name in METRICS},
        "reached": metrics.get("check_return", -math.inf) >= task.target,
    }


def true_return(task: Task, algorithm: Any, policy: torch.nn.Module) -> dict[str, float]:
    if task.environment == "CartPole-v1":  # The array-native one plays all episodes at once.
        algorithm = replace(algorithm, environment=task.environment)
    # Each policy gets its own episodes, so that their errors cancel in a mean over runs.
    scores = algorithm.play(policy, task.test_episodes, TEST_SEED + seed_of(policy)).scores()
    error = scores["spread"] / math.sqrt(task.test_episodes)
    return {"true_return": scores["return"], "true_error": error}


def count_alone(task: Task, job: Job) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as runs:
        events: list[Any] = []
        result = launch(job, Path(runs), None, events.append)
        seconds = START_S + STEP_S * slow.num_steps + task.update_s * result.summary["steps"]
        row = figures(task, events, seconds, slow.num_steps)
        trained = TrainedAgent.of(result.folder)
    return row | true_return(task, trained.task, trained.model)


class Hosts(Simulation):
    """A simulation in which each agent builds the task, and so has its own simulators."""

    def _handle_startup_message(self, name: str, agent: Any, message: Any) -> None:
        self._setup = setup_from_job(self.coordinator.run.job, "cpu")
        super()._handle_startup_message(name, agent, message)


def simulate(task: Task, job: Job, num_hosts: int) -> dict[str, Any]:
    names = [f"agent-{number}" for number in range(num_hosts)]
    devices = tuple(Device(name, task.update_s, STEP_S, 10**6) for name in names)
    links = tuple(Link(a, b, 2e-4, 125e6) for a, b in itertools.combinations(names, 2))
    setup = setup_from_job(job, "cpu")
    slow.num_steps = 0
    result = Hosts(job, setup, World(devices, links, job.batch, setup.task.num_train)).run()
    row = figures(task, result.events, GROUP_START_S + result.seconds, slow.num_steps)
    with tempfile.TemporaryDirectory() as folder:
        assert result.best_weights is not None
        keep_if_better(Path(folder), BEST_FILE, result.best_weights)
        policy = coterie.load(Path(folder, BEST_FILE), model=setup.task, device="cpu", raw=True)
    return row | true_return(task, setup.task, policy)


def count_sb3(task: Task, seed: int) -> dict[str, Any]:
    from stable_baselines3 import PPO
    from stable_baselines3.common.callbacks import EvalCallback, StopTrainingOnRewardThreshold
    from stable_baselines3.common.env_util import make_vec_env

    test = make_vec_env(lambda: slow.make(task.environment), seed=seed + 1000)
    callback = EvalCallback(test, StopTrainingOnRewardThreshold(task.target), verbose=0)
    model = PPO("MlpPolicy", slow.make(task.environment), seed=seed, device="cpu")
    model.learn(MAX_SB3_STEPS, callback)

    def act(seen: Any) -> Any:
        return model.predict(seen, deterministic=True)[0]

    return {
        "steps": slow.num_steps,
        "untrained": 1 - model.num_timesteps / slow.num_steps,
        "return": callback.last_mean_reward,
        "reached": callback.last_mean_reward >= task.target,
        "true_return": mean_return(task.environment, act, task.test_episodes, TEST_SEED),
    }


def count(case: dict[str, Any]) -> dict[str, Any]:
    task = TASKS[case["task"]]
    slow.num_steps = 0
    if case["hosts"] == SB3:
        return case | count_sb3(task, case["seed"])
    job = parse_job(job_of(task, case["hosts"], case["seed"]))
    if case["hosts"] == 1:
        return case | count_alone(task, job)
    return case | simulate(task, job, case["hosts"])


def run_command(case: dict[str, Any], deadline_s: float) -> dict[str, Any]:
    task = TASKS[case["task"]]
    with tempfile.TemporaryDirectory() as runs, tempfile.TemporaryDirectory() as counts:
        job = job_of(task, case["hosts"], case["seed"], sleep_s=SLEEP_S, counts=counts)
        job["root"] = str(Path(shutil.copy(slow.__file__, runs)).parent)
        job["task"]["environment"]["call"] = "slow:make"
        job["until"]["minutes"] = max(START_S, deadline_s - time.monotonic()) / 60
        (path := Path(runs, "job.yaml")).write_text(json.dumps(job), "utf-8")
        done = run_module("coterie.cli", "train", str(path), "--runs", runs, "--json")
        num_steps = sum(each.stat().st_size for each in Path(counts).iterdir())
        events = list(StoredEvents(Path(runs, "run", EVENTS_FILE)))
    return case | figures(task, events, done["process_s"], num_steps)


def run_commands(cases: list[dict[str, Any]], results: Results) -> None:
    """Run all commands with one host at once, and beside them a few groups at a time."""
    deadline_s = time.monotonic() + REAL_LIMIT_S
    alone = ThreadPoolExecutor(len(TASKS))
    groups = ThreadPoolExecutor(MAX_REAL_GROUPS)
    with alone, groups:
        running = []
        # The longest commands start first.
        for case in sorted(cases, key=lambda case: (case["hosts"] > 1, case["task"] != "held-out")):
            pool = alone if case["hosts"] == 1 else groups
            running.append(pool.submit(run_command, case, deadline_s))
            time.sleep(START_S)  # Imports at the same time would slow each other down.
        results.add(each.result() for each in as_completed(running))


def show(title: str, measured: list[Any]) -> None:
    rows = []
    for row in sorted(measured, key=lambda row: (row["task"], row["hosts"])):
        rows.append({**row, "hosts": row["hosts"] or "sb3"})
        alone, own = (select(measured, task=row["task"], hosts=num) for num in (1, row["hosts"]))
        if alone and row["hosts"] > 1:
            alone_s, own_s = (median(each["seconds"] for each in runs) for runs in (alone, own))
            rows[-1]["speed_up"] = alone_s / own_s
    columns = ("reached", "seconds", "speed_up", "steps", "untrained", "return", "true_return")
    print_table(title, rows, "task hosts", columns)


def show_bias(measured: list[Any]) -> None:
    """Print by how much each kind of return exceeds the true one, on average."""
    for name, key in itertools.product(TASKS, ("check_return", "return")):
        rows = (row for row in select(measured, task=name, reached=True) if row["hosts"] != SB3)
        gaps = [row[key] - row["true_return"] for row in rows]
        if len(gaps) > 1:
            error = stdev(gaps) / math.sqrt(len(gaps))
            print(f"{name}: {key} - true_return = {fmean(gaps):.2f} ± {error:.2f}")


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=[*TASKS])
    parser.add_argument("--hosts", nargs="+", type=int, default=[1, 4, 8, SB3], help="0 is SB3")
    parser.add_argument("--seeds", nargs="+", type=int, default=range(5))
    parser.add_argument("--real", action="store_true", help="run commands that really sleep")
    args = parser.parse_args()
    results = Results(args, [])
    torch.set_num_threads(1)
    cases = [
        {"task": name, "hosts": num_hosts, "seed": seed, "real": args.real}
        for seed, name, num_hosts in itertools.product(args.seeds, args.tasks, args.hosts)
        if num_hosts in TASKS[name].hosts and not (args.show or (args.real and num_hosts == SB3))
    ]
    cases = [case for case in cases if not select(results.measured, **case)]
    for seed in args.seeds if args.real else ():
        run_commands([case for case in cases if case["seed"] == seed], results)
    for case in () if args.real else cases:
        results.add([row := count(case)])
        progress(str(row))
    show("Counts and virtual time", select(results.measured, real=False))
    show_bias(select(results.measured, real=False))
    show("Whole commands", select(results.measured, real=True))


if __name__ == "__main__":
    main()
