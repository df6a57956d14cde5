"""Compare the steps and CPU time that Coterie and other libraries need to solve an environment.

Each run is a process with one thread, and all use the rule in stopping_rule.py. The arm `command`
is
`coterie train` with the example's job, which does its own evaluation. The other libraries must be
installed, and rejax needs gymnax 0.0.9.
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
from typing import Any

from benchmarks import ROOT
from benchmarks.common.report import Results, make_parser, print_table, progress, select
from benchmarks.reinforcement.stopping_rule import GOALS, Race

EXAMPLES = ROOT / "examples" / "17_reinforcement"
ARMS = ("coterie", "command", "dqn", "tuned-dqn", "sb3", "sbx", "rlox", "skrl", "tianshou", "rejax")
FIGURES = ("steps", "learning_cpu_s", "steps_per_cpu_s", "process_cpu_s", "process_s", "return")


def learn(arm: str) -> None:
    """Train with the example's job, or with DQN's defaults, until the stopping rule exits."""
    import gymnasium
    import torch

    from coterie.config.job import Job, load_job
    from coterie.training.job_setup import setup_from_job
    from coterie.training.learner import ModelLearner

    race = Race()
    name = f"{race.task}_dqn" if arm == "tuned-dqn" else race.task
    job = load_job(EXAMPLES / f"{name}.yaml", [f"seed={race.seed}"])
    if arm == "dqn":
        task = {"kind": "reinforcement", "environment": race.goal.environment, "algorithm": arm}
        job = Job.model_validate({"name": arm, "task": task, "until": job.until, "seed": job.seed})
    learner: Any = ModelLearner(setup_from_job(job, "cpu"))
    scale = getattr(gymnasium.make(race.goal.environment).action_space, "high", 1)

    @torch.no_grad()
    def act(observations: Any) -> Any:
        return scale * learner.model.greedy(torch.from_numpy(observations)).numpy()

    race.start()
    while True:
        learner.step(range(job.batch))
        race.check(learner.num_steps * job.batch, act)


def run(arm: str, task: str, seed: int) -> dict[str, Any]:
    if arm == "command":
        with tempfile.TemporaryDirectory() as runs:
            options = ["--runs", runs, "--set", f"seed={seed}", "--json"]
            found = run_module("coterie.cli", "train", str(EXAMPLES / f"{task}.yaml"), *options)
        steps = found["steps"] * sum(found["shares"].values())
        return {key: found[key] for key in ("process_cpu_s", "process_s")} | {
            "steps": steps,
            "return": found["metrics"]["return"],
        }
    if arm in ("coterie", "dqn", "tuned-dqn"):
        found = run_module("benchmarks.reinforcement.solve", "--learn", arm, task, str(seed))
    else:
        found = run_module(f"benchmarks.reinforcement.peers.rl_{arm}", task, str(seed))
    return {**found, "steps_per_cpu_s": found["steps"] / found["learning_cpu_s"]}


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


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("task", nargs="?", choices=GOALS, default="cartpole")
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=["coterie"])
    parser.add_argument("--seeds", type=int, default=5)
    args = parser.parse_args()
    results = Results(args, [])
    for seed, arm in () if args.show else itertools.product(range(args.seeds), args.arms):
        case = {"task": args.task, "arm": arm, "seed": seed}
        if not select(results.measured, **case):
            progress(f"{arm}, seed {seed}")
            results.add([{**case, **run(arm, args.task, seed)}])
    rows = ({**r, "solved": r["return"] >= GOALS[r["task"]].mean_return} for r in results.measured)
    print_table("Cost of solving an environment", rows, "task arm", ("solved", *FIGURES))


if __name__ == "__main__":
    learn(sys.argv[2]) if sys.argv[1:2] == ["--learn"] else main()
